"""Where the linked numbers lead. `test_counts` compares all of them with their lists."""

import re
from datetime import timedelta
from unittest import mock

from django.db.models import Count
from django.test import override_settings, tag
from django.utils import timezone
from django.utils.html import strip_tags

from django_nobroker import Batch, Job, Queue, transitions
from django_nobroker.admin import DeadLetterAdmin, JobAdmin
from django_nobroker.admin.changelist import scanning
from django_nobroker.models import WorkerProcess
from django_nobroker.reports.statistics import stats
from django_nobroker.testing import run_due
from tests.support.admin.walking import stop_one
from tests.support.admin_pages import JOBS, LETTERS, PageTestCase
from tests.support.reports import minute
from tests.support.rows import alter
from tests.task_samples import add, fail_oddly, fail_twice

QUEUES, OVERVIEW = "/admin/nobroker/queuecontrol/", f"{JOBS}overview/"
BATCHES = "/admin/nobroker/batchrecord/"


def link_texts(page):
    return [strip_tags(text) for text in re.findall(r"<a [^>]*>(.*?)</a>", page.text, re.DOTALL)]


@tag("locks")
@mock.patch.object(scanning, "LOOKED_THROUGH", 3)
class WindowTests(PageTestCase):
    def test_queue_is_found_behind_newer_jobs(self):
        old = Queue("mail").enqueue_many([None] * 2)
        Queue("bulk").enqueue_many([None] * 5)
        page = self.client.get(JOBS, {"queue": "mail", "state": "due"})
        self.assertEqual(self.listed(page), {job.pk for job in old})
        self.assertNotContains(page, "Only the newest")

    def test_queue_with_more_matches_than_the_window_says_so(self):
        jobs = Queue("bulk").enqueue_many([None] * 5)
        Queue("mail").enqueue(None)
        page = self.client.get(JOBS, {"queue": "bulk", "state": "due"})
        self.assertEqual(self.listed(page), {job.pk for job in jobs[2:]})
        self.assertContains(page, "Only the newest 3 jobs")

    @tag("lengthy")
    def test_large_number_opens_all_its_jobs(self):
        Queue("bulk").enqueue_many([None] * 5)
        due = self.client.get(QUEUES).context["rows"][0].at_present[0].number
        self.assertEqual((due.text, len(self.listed(self.client.get(due.url)))), ("5", 5))

    @tag("lengthy")
    @mock.patch.object(stats, "MOST", 4)
    def test_backlog_is_counted_up_to_a_limit_that_hides_no_other_queue(self):
        Queue("mail").enqueue(None)
        Queue("bulk").enqueue_many([None] * 6)
        due = [row.at_present[0].number for row in self.client.get(QUEUES).context["rows"]]
        self.assertEqual([number.text for number in due], ["4+", "1"])
        self.assertEqual([len(self.listed(self.client.get(one.url))) for one in due], [6, 1])

    def test_old_dead_letters_of_a_queue_are_found_by_age(self):
        for name, count in (("mail", 4), ("bulk", 5)):
            for job in Queue(name).enqueue_many([None] * count):
                alter(job, state="dead", finished_at=timezone.now() - timedelta(days=2))
        before = (timezone.now() - timedelta(days=1)).isoformat()
        page = self.client.get(LETTERS, {"queue": "mail", "before": before})
        self.assertEqual(page.context["cl"].result_count, 4)


class NumberTests(PageTestCase):
    @tag("lengthy")
    @override_settings(NOBROKER={"QUEUES": {"unused": {}}})
    def test_page_lists_every_known_queue(self):
        Queue("ready").enqueue(1)
        Queue("leased").enqueue(1)
        Queue("leased").lease_one()
        Queue("dead").enqueue(1, max_attempts=1)
        Queue("dead").nack(Queue("dead").lease_one())
        minute("busy", back=1, done=1)
        transitions.pause("default", "paused")
        names = [row.name for row in self.client.get(QUEUES).context["rows"]]
        self.assertEqual(names, ["busy", "dead", "leased", "paused", "ready", "unused"])

    @tag("lengthy")
    def test_sums_of_the_counters_are_text_beside_links(self):
        fail_oddly.enqueue("no luck")
        run_due()
        page = self.client.get(OVERVIEW)
        self.assertContains(page, "<strong>1</strong> of those died")
        self.assertFalse([text for text in link_texts(page) if "died" in text])
        self.assertEqual(len(self.listed(self.click(page, "Failed jobs"))), 1)

    @tag("lengthy")
    def test_stopping_job_is_counted_for_its_queue_and_task(self):
        job = stop_one()
        alter(job, task=add.module_path)
        for url in (QUEUES, f"{QUEUES}slow/change/", f"{JOBS}tasks/"):
            with self.subTest(url):
                page = self.click(self.client.get(url), ">1 stopping")
                self.assertEqual(self.listed(page), {job.pk})

    @tag("lengthy")
    @override_settings(
        NOBROKER={"HANDLER": "shop.any", "QUEUES": {"mail": {"HANDLER": "shop.mail"}, "slow": {}}}
    )
    def test_handler_has_the_jobs_of_its_queues(self):
        jobs = {name: Queue(name).enqueue(None).pk for name in ("mail", "slow", "other")}
        add.enqueue(1, 2)
        rows = self.client.get(f"{JOBS}tasks/").context["rows"]
        ready = {strip_tags(row["name"]): row["jobs"][0].number for row in rows}
        for handler, queues in (("shop.mail", ["mail"]), ("shop.any", ["slow", "other"])):
            with self.subTest(handler):
                listed = self.listed(self.client.get(ready[handler].url))
                self.assertEqual(listed, {jobs[name] for name in queues})
                self.assertEqual(ready[handler].jobs, len(queues))

    @override_settings(NOBROKER={"HANDLER": "shop.any"})
    @mock.patch.object(JobAdmin, "list_filter", ["task"])
    def test_handler_is_found_despite_djangos_filter_of_tasks(self):
        job = Queue().enqueue(None)
        self.assertEqual(self.listed(self.client.get(JOBS, {"task": "shop.any"})), {job.pk})

    @tag("lengthy")
    def test_annotation_of_a_project_does_not_multiply_the_jobs(self):
        def with_failures(pages, request, plain=DeadLetterAdmin.get_queryset):
            return plain(pages, request).annotate(failures=Count("failed_attempts"))

        fail_twice.enqueue()
        run_due()
        with mock.patch.object(DeadLetterAdmin, "get_queryset", with_failures):
            [row] = self.client.get(QUEUES).context["rows"]
        self.assertEqual([one.text for one in row.at_present if one.label == "Dead"], ["1"])

    @tag("lengthy")
    def test_batch_links_only_the_states_whose_jobs_are_all_stored(self):
        batch = Batch()
        first, _second = (add.using(batch=batch).enqueue(1, 2) for _ in range(2))
        fail_oddly.using(batch=batch).enqueue("no luck")
        run_due()
        Job.objects.filter(pk=first.id).delete()
        page = self.client.get(f"{BATCHES}{batch.id}/change/")
        self.assertContains(page, ">2 done</li>")
        self.assertIn("1 dead", link_texts(page))

    @tag("lengthy")
    def test_list_of_batches_can_cancel_one_whose_dependant_waits(self):
        awaited, alone = Batch(), Batch()
        for batch in (awaited, alone):
            fail_oddly.using(batch=batch).enqueue("no luck")
        add.using(after=awaited).enqueue(1, 2)
        run_due()
        page = self.client.get(BATCHES)
        self.assertContains(page, f"{awaited.id}/do/cancel/")
        self.assertNotContains(page, f"{alone.id}/do/cancel/")

    @tag("lengthy")
    def test_overview_does_not_date_an_outage_by_a_worker_that_vanished_earlier(self):
        vanished = timezone.now() - timedelta(hours=5)
        WorkerProcess.objects.create(identity="old", queues="*", heartbeat_at=vanished)
        add.enqueue(1, 2)
        run_due()
        page = self.client.get(OVERVIEW)
        self.assertEqual(
            page.context["workers"]["last_done"].instant, Job.objects.get().finished_at
        )
        self.assertContains(page, "The last job was done at")
