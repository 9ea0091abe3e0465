"""Prepared statements on PostgreSQL, whose plan is made once for whatever they are run with.

Django sends none unless its OPTIONS say so. The statements of the ORM have the state as a
parameter, for which there is no partial index: PostgreSQL finds that out and plans them each time.
"""

import re
from itertools import count
from unittest import skipUnless

from django.db import connection
from django.test import TestCase

from django_nobroker import Queue, sql
from django_nobroker.transitions import settle

from .hot import SIZES, SMALL
from .reading import PRIMARY, explained, from_postgresql
from .sent import ALIAS, ENDINGS, LANE, claim, held, lanes
from .tables import OnTables

TYPES = {int: "bigint", float: "double precision", list: "text[]"}


def explain_prepared(connection, statement, params):
    """Return the plan that a statement has once it is prepared."""
    numbers = count(1)
    text = re.sub("%(.)", lambda it: "%" if it[1] == "%" else f"${next(numbers)}", statement)
    types = ", ".join(TYPES.get(type(value), "unknown") for value in params)
    values = ", ".join(["%s"] * len(params))
    with connection.cursor() as cursor:
        cursor.execute(f"PREPARE looked_at {f'({types})' if types else ''} AS {text}")
        execute = f"EXECUTE looked_at {f'({values})' if values else ''}"
        cursor.execute(f"EXPLAIN (FORMAT JSON) {execute}", params)
        found = cursor.fetchall()
        cursor.execute("DEALLOCATE looked_at")
    return from_postgresql(statement, found)


@skipUnless(connection.vendor == "postgresql", "for PostgreSQL")
class PreparedTests(OnTables, TestCase):
    rows = SMALL
    analyzed = True

    def setUp(self):
        with connection.cursor() as cursor:
            cursor.execute("SET LOCAL plan_cache_mode = force_generic_plan")

    def assert_by(self, plans, *indexes):
        for plan in plans:
            for access in plan.accesses:
                self.assertIn(access.kind, ("search", "walk"), plan)
                self.assertIn(access.index, indexes, plan)

    def test_lane_query_uses_the_lane_index(self):
        for queues in (None, ["mail"], ["mail", "reports"]):
            with self.subTest(queues=queues), explained(explain_prepared) as plans:
                sql.dialect(connection).lanes(connection, queues)
            self.assert_by(plans, LANE)

    def test_claim_uses_the_lane_index(self):
        lane = lanes()[0]
        for kinds in ({}, {"tasks": False}, {"payloads": False}):
            with self.subTest(**kinds), explained(explain_prepared) as plans:
                claim(lane, 10, **kinds)
            self.assert_by(plans, LANE, PRIMARY)
            [columns] = [a.columns for plan in plans for a in plan.accesses if a.index == LANE]
            self.assertEqual(columns, ("queue", "priority", "lease_losses", "available_at"))

    def test_completion_uses_the_primary_key(self):
        for name in ("ack", "release", "snooze"):
            for size in SIZES:
                jobs = held(size)
                with self.subTest(name, size=size), explained(explain_prepared) as plans:
                    settle.apply(ALIAS, map(ENDINGS[name], jobs))
                    self.assert_by(plans, PRIMARY)

    def test_renewal_uses_the_primary_key(self):
        jobs = held(100)
        with explained(explain_prepared) as plans:
            settle.extend(ALIAS, [(job, 60.0) for job in jobs], wait=False)
        self.assert_by(plans, PRIMARY)

    def test_enqueue_scans_no_table(self):
        with explained(explain_prepared) as plans:
            Queue("mail").enqueue({"to": 1}, delay=5)
            Queue("mail").enqueue_many(range(100))
        self.assert_by(plans)
