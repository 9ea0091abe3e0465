"""How many statements run_due() sends, since each of a site's tests pays for them."""

from django.contrib.auth.models import Group
from django.db import connection
from django.test import TestCase, tag
from django.test.utils import CaptureQueriesContext

from django_nobroker import Queue
from django_nobroker.testing import run_due
from tests.support.statements import Fast, counted
from tests.support.work import Quiet


@tag("locks")
class CostTests(Fast, Quiet, TestCase):
    def test_empty_tables_are_not_searched_for_old_rows(self):
        with counted() as counter:
            run_due()
        for table in ("nobroker_batch", "nobroker_log", "nobroker_step", "nobroker_minute"):
            self.assertEqual(sum(table in one for one in counter.statements), 1, table)

    @tag("lengthy")
    def test_skipped_delays_repeat_no_search_for_old_rows(self):
        def drip(job):
            for day in range(5):
                job.sleep(f"day {day}", 86400)

        Queue().enqueue(None)
        with counted() as counter:
            self.assertEqual(run_due(handler=drip, skip_delays=True).succeeded, 1)
        self.assertEqual(sum("nobroker_batch" in one for one in counter.statements), 1)

    def test_captured_queries_include_those_of_jobs_and_of_the_test(self):
        def count(job):
            Group.objects.count()

        async def acount(job):
            await Group.objects.acount()

        for handler in (count, acount):
            with self.subTest(handler.__name__):
                Queue().enqueue_many([1, 2])
                with CaptureQueriesContext(connection) as queries:
                    Group.objects.count()
                    run_due(handler=handler)
                self.assertEqual(sum("auth_group" in query["sql"] for query in queries), 3)
