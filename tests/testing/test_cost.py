"""How many statements run_due() sends, since each of a site's tests pays for them."""

from django.test import TestCase, tag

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

    def test_skipped_delays_repeat_no_search_for_old_rows(self):
        def drip(job):
            for day in range(5):
                job.sleep(f"day {day}", 86400)

        Queue().enqueue(None)
        with counted() as counter:
            self.assertEqual(run_due(handler=drip, skip_delays=True).succeeded, 1)
        self.assertEqual(sum("nobroker_batch" in one for one in counter.statements), 1)
