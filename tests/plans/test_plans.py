"""Each hot statement goes by the lane index, the primary key or the index made for it."""

import os

from django.db import connection
from django.test import TestCase

from django_nobroker.sql.preparing import PLANNER
from tests.support.preparing import needs_preparing
from tests.support.statements import execute

from .hot import SMALL, HotStatements
from .tables import OnTables

ROWS = int(os.environ.get("NOBROKER_PLAN_ROWS") or 30_000)


class HandfulTests(HotStatements, OnTables, TestCase):
    rows = 100

    def setUp(self):
        super().setUp()
        if connection.vendor == "postgresql":
            # It reads a table of a few pages as a whole, and locks nothing by that. The indexes
            # must be of use all the same: the table may grow before it is analyzed.
            with connection.cursor() as cursor:
                cursor.execute("SET LOCAL enable_seqscan = off")


class FreshTests(HotStatements, OnTables, TestCase):
    rows = SMALL


class FullTests(HotStatements, OnTables, TestCase):
    rows = ROWS
    analyzed = True


@needs_preparing
class PreparingSessionTests(FullTests):
    """The planner's settings of a session that prepares also suit its other statements."""

    def setUp(self):
        super().setUp()
        for name in PLANNER:
            execute(f"SET LOCAL {name} = off")


class NeverAnalyzedTests(HotStatements, OnTables, TestCase):
    rows = ROWS
