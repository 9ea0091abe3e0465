"""Plays the histories of many seeds, which these variables choose.

HISTORIES         how many
HISTORIES_SEED    the first seed, or "fresh" for a random one
HISTORIES_WITH    options and actions that every history uses, such as "after,cancel_group"
HISTORIES_STRICT  1 to fail on a mild finding too, as the fixed seeds always do
"""

import os
import secrets
import sys

from django.db import connection
from django.test import tag

from .base import HistoryTestCase
from .search import Tally, play_seed, report, shrink

TAGS = ("locks",)

# Each database has its own fixed seeds, so that CI plays more histories.
FIXED_SEEDS = {"sqlite": range(40), "postgresql": range(100, 120), "mysql": range(200, 220)}
QUICK = 3
# Each test stays far below the suite's time limit, however long the search is.
SEEDS_PER_TEST = 20


def chosen_seeds():
    fixed = FIXED_SEEDS[connection.vendor]
    first = os.environ.get("HISTORIES_SEED") or fixed.start
    first = secrets.randbelow(10**9) if first == "fresh" else int(first)
    return range(first, first + int(os.environ.get("HISTORIES") or len(fixed)))


class SearchTests(HistoryTestCase):
    seeds = chosen_seeds()
    forced = os.environ.get("HISTORIES_WITH", "").replace(",", " ").split()

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.tally = Tally()

    @classmethod
    def tearDownClass(cls):
        if os.environ.get("HISTORIES"):
            sys.stderr.write(f"\n{cls.tally}\n")
        super().tearDownClass()

    def is_strict(self, seed):
        is_fixed = seed in FIXED_SEEDS[connection.vendor] and not self.forced
        return is_fixed or os.environ.get("HISTORIES_STRICT") == "1"

    def search(self, seeds):
        for seed in seeds:
            history = play_seed(self.clock, seed, self.forced, is_strict=self.is_strict(seed))
            self.tally.add(seed, history)
            if history.has_failed:
                self.fail(report(shrink(history), seed, self.forced))

    def test_first_histories_keep_all_promises(self):
        self.search(self.seeds[:QUICK])


def add_test(start):
    # With the tag `locks`, CI would leave out the seeds of SQLite.
    @tag("exhaustive", *([] if connection.vendor == "sqlite" else ["locks"]))
    def test(self):
        self.search(self.seeds[start : start + SEEDS_PER_TEST])

    setattr(SearchTests, f"test_histories_from_{start:05}_keep_all_promises", test)


for start in range(QUICK, len(SearchTests.seeds), SEEDS_PER_TEST):
    add_test(start)
