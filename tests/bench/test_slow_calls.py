"""The tables of the benchmark of slow calls, and what it charges a queue for; no peer is run."""

import time
from unittest import SkipTest, mock

from django.test import SimpleTestCase

from tests.support.processes import ROOT

if not (ROOT / "benchmarks").is_dir():
    raise SkipTest("The benchmarks are not part of this copy.")

from benchmarks import slow_calls
from benchmarks.slow_calls import OURS


def result(seconds, cpu, **others):
    return {"connections": 5, "refused": 0, "seconds": seconds, "cpu": cpu, "memory": 80} | others


class TableTests(SimpleTestCase):
    def test_only_calls_are_in_flight(self):
        cells = "5 | 0% | 2.00 (2.00–2.00) | 3.00 (3.00–3.00) | 80 |"
        for others, heading, row in (
            ({}, "| Queue | Connections |", f"| {OURS} | {cells}"),
            ({"in_flight": 1000}, "| Queue | In flight |", f"| {OURS} | 1,000 | {cells}"),
        ):
            with self.subTest(others):
                lines = slow_calls.table([{OURS: result(2, 3, **others)}]).splitlines()
                self.assertTrue(lines[0].startswith(heading))
                self.assertEqual(lines[2], row)

    def test_ratios_are_taken_within_each_round(self):
        results = [
            {OURS: result(ours, 3), "pgqueuer": result(peer, 2)}
            for ours, peer in ((1, 2), (4, 8), (9, 3))
        ]
        self.assertEqual(
            slow_calls.ratios(results),
            f"{OURS} / pgqueuer: time 0.50 (0.50–3.00), CPU time 1.50 (1.50–1.50)",
        )

    def test_peer_alone_has_no_ratios(self):
        self.assertEqual(slow_calls.ratios([{"pgqueuer": result(1, 1)}]), "")


class WatchTests(SimpleTestCase):
    def test_cpu_time_includes_the_servers_but_not_the_site(self):
        site = mock.Mock()
        site.progress.return_value = 100, 4
        site.is_refused.return_value = False
        site.cpu_seconds.side_effect = [0.25, 0.75]
        workers = mock.Mock()
        workers.until.side_effect = lambda is_done, *args, **kwargs: self.assertTrue(is_done())
        workers.proportional.return_value = 80
        workers.cpu_seconds.side_effect = [1, 3]
        marks = mock.Mock(stamped=lambda number: time.monotonic())
        with mock.patch.multiple(
            slow_calls,
            Site=lambda connection: site,
            cpu_seconds_of_server=mock.Mock(side_effect=[10, 11.5]),
            REQUEST_EVERY=0.001,
        ):
            found = slow_calls.watch(workers, [1], marks, jobs=100, timeout=1)
        self.assertEqual((found["cpu"], found["servers_cpu"]), (30, 10))
