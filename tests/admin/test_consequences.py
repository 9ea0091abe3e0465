"""A confirmation names all that an action changes, and the result says what has happened."""

import csv
import io
import json
from unittest import mock

from django.contrib.admin.models import LogEntry
from django.test import override_settings, tag

from django_nobroker import Batch, Job, Limit, Queue, schedule, transitions
from django_nobroker.admin.changelist import filters
from django_nobroker.models import Schedule
from tests.gates.base import admit
from tests.support.admin_pages import JOBS, LETTERS, PageTestCase
from tests.support.rows import HOUR, age
from tests.support.work import states
from tests.task_samples import add

BATCHES = "/admin/nobroker/batchrecord/"


class ActionCase(PageTestCase):
    def ask(self, url, action, *jobs, **fields):
        selected = {"_selected_action": [job.pk for job in jobs], "index": 0}
        return self.client.post(url, {"action": action, **selected, **fields}, follow=True)

    def dead(self, queue="default", **options):
        queue = Queue(queue, max_attempts=1)
        queue.enqueue(None, **options)
        admit()
        job = queue.lease_one()
        queue.nack(job, error=OSError("down"))
        return job


class DependantTests(ActionCase):
    @tag("lengthy")
    def test_discard_counts_the_jobs_that_it_cancels(self):
        letter = self.dead()
        first = Queue("mail").enqueue(None, after=letter)
        waiting = [first, *Queue("mail").enqueue_many([1, 2], after=first)]
        clean_up = Queue("files").enqueue(None, after_ended=letter)
        question = self.ask(LETTERS, "discard", letter)
        self.assertContains(question, "This also cancels 3 dependent jobs: mail (3).")
        self.assertContains(self.confirm(question), "A worker will cancel 3 dependent jobs.")
        self.assertContains(
            self.client.get(f"{JOBS}log/"), "(A worker will cancel 3 dependent jobs)"
        )
        for _ in waiting:
            admit()
        self.assertEqual(states(*waiting, clean_up), [*["cancelled"] * 3, "ready"])

    @tag("lengthy")
    def test_cancel_on_a_jobs_page_counts_those_that_wait_for_its_batch(self):
        with Batch() as batch:
            member = Queue().enqueue(None, batch=batch)
            mail = Queue("mail").enqueue(None, after=batch)
        question = self.press(self.client.get(f"{JOBS}{member.pk}/change/"), "/do/cancel/")
        self.assertContains(question, "This also cancels 1 dependent job: mail (1).")
        self.assertContains(self.confirm(question), "A worker will cancel 1 dependent job.")
        admit()
        self.assertEqual(states(mail), ["cancelled"])

    @tag("lengthy")
    def test_cancelled_batch_says_so_and_its_retry_names_what_it_revives(self):
        batch = Batch(name="report")
        self.dead(batch=batch)
        healthy = Batch(name="other")
        Queue("other").enqueue(None, batch=healthy)
        Queue("mail").enqueue(None, after=[batch, healthy])
        page, badge = f"{BATCHES}{batch.id}/change/", 'data-key="cancelled"><span'
        self.assertNotContains(self.client.get(page), badge)
        question = self.press(self.client.get(page), "/do/cancel/")
        self.assertContains(question, "This also cancels 1 dependent job: mail (1).")
        self.assertContains(self.confirm(question), badge)
        self.assertContains(self.client.get(BATCHES), badge, count=1)
        question = self.press(self.client.get(page), "/do/skip/")
        self.assertContains(question, "its dependants stay cancelled")
        question = self.press(self.client.get(page), "/do/retry/")
        self.assertRegex(question.text, r"This also revives 1 cancelled job .*: mail \(1\)")

    def test_retry_counts_a_job_with_parents_at_different_depths_once(self):
        batch = Batch(name="report")
        Queue().enqueue(None, batch=batch)
        middle = Queue("mail").enqueue(None, after=batch)
        Queue("mail").enqueue(None, after=[batch, middle])
        batch.cancel()
        question = self.press(self.client.get(f"{BATCHES}{batch.id}/change/"), "/do/resume/")
        self.assertRegex(question.text, r"This also revives 2 cancelled jobs .*: mail \(2\)")

    def test_retry_of_a_cancelled_parent_says_that_its_dependants_stay_cancelled(self):
        parent = Queue().enqueue(None)
        child = Queue("mail").enqueue(None, after=parent)
        transitions.cancel(Job.objects.filter(pk=parent.pk))
        admit()
        said = "1 dependent job stays cancelled unless you retry it too: mail (1)."
        self.assertNotContains(self.ask(JOBS, "retry", parent, child), "cancelled unless")
        self.assertContains(self.ask(JOBS, "retry", parent), said)
        self.assertContains(self.client.post(f"{JOBS}{parent.pk}/do/retry/", follow=True), said)


class ResultTests(ActionCase):
    def test_run_now_and_run_again_say_that_the_queue_is_paused(self):
        done, later = Queue().enqueue(1), Queue().enqueue(2, delay=HOUR)
        Queue().ack(Queue().lease_one())
        schedule("sum", add, args=[1, 2], every=HOUR)
        transitions.pause("default", "default", by="<b>")
        note, result = "&lt;b&gt; has paused queue default.", "because its queue is paused."
        question = self.client.post(f"{JOBS}{done.pk}/do/rerun/")
        self.assertContains(question, note)
        self.assertContains(self.confirm(question), result)
        self.assertContains(self.client.post(f"{JOBS}{later.pk}/do/run-now/", follow=True), result)
        schedules = Schedule.objects.all()
        self.assertContains(self.ask("/admin/nobroker/schedule/", "run_now", *schedules), note)

    @tag("lengthy")
    def test_retry_says_which_states_the_jobs_have(self):
        jobs = [*Queue().enqueue_many([1, 2], delay=HOUR), Queue().enqueue(3)]
        jobs.append(Queue().enqueue(4, limit=Limit(1, key="erp")))
        Job.objects.all().cancel()
        said = "1 job is ready again. 2 jobs are scheduled. 1 job is waiting at its gates."
        self.assertContains(self.confirm(self.ask(JOBS, "retry", *jobs)), said)

    @tag("lengthy")
    def test_retry_does_not_call_a_job_of_a_paused_task_ready(self):
        first, second, other = self.dead(), self.dead(), self.dead()
        Job.objects.exclude(pk=other.pk).update(task=add.module_path)
        transitions.pause_task("default", add)
        said = "is waiting, because its task is paused or throttled."
        page = self.press(self.client.get(f"{JOBS}{first.pk}/change/"), "/do/retry/")
        self.assertContains(page, f"(add) {said}")
        answer = self.confirm(self.ask(JOBS, "retry", second, other))
        self.assertContains(answer, f"1 job is ready again. 1 job {said}")

    @tag("lengthy")
    def test_retried_job_is_not_called_dead_while_no_worker_runs(self):
        letter, said = self.dead(), "wait for this dead job"
        Queue("mail").enqueue(None, after=letter)
        admit()
        self.assertContains(self.client.get(f"{JOBS}overview/"), said)
        Job.objects.dead().retry()
        self.assertNotContains(self.client.get(f"{JOBS}overview/"), said)

    @tag("lengthy")
    def test_each_action_has_its_own_line_in_the_log(self):
        for queue in ("mail", "reports"):
            self.confirm(self.ask(LETTERS, "discard", self.dead(queue), self.dead(queue)))
        rows = self.client.get(f"{JOBS}log/").context["rows"]
        self.assertEqual([row["line"].count for row in rows], [2, 2])

    def test_log_calls_a_task_a_task(self):
        url = f"{JOBS}tasks/{add.module_path}/".replace("_", "_5F")
        self.client.post(url, {"action": "pause"})
        self.assertEqual(LogEntry.objects.get().object_repr, f"task {add.module_path}")

    @tag("lengthy")
    @override_settings(USE_TZ=False)
    def test_timeline_shows_the_death_and_the_retry(self):
        letter = self.dead()
        page = self.press(self.client.get(f"{JOBS}{letter.pk}/change/"), "/do/retry/")
        events = [event.what for event in page.context["timeline"].recent]
        self.assertRegex(events[-2], "^Retry. Before: Dead")
        self.assertEqual(events[-1], "Attempt 1 failed")


@tag("locks")
class ExportTests(ActionCase):
    def test_file_has_the_jobs_that_were_confirmed(self):
        letters = [self.dead(), self.dead()]
        question = self.ask(LETTERS, "export", letters[0], select_across=1)
        self.dead()
        exported = json.loads(self.confirm(question).content)
        self.assertCountEqual([job["id"] for job in exported["jobs"]], [job.pk for job in letters])

    def test_text_that_a_spreadsheet_would_change_ends_with_a_tab(self):
        changed = ["007", "1234567890123456", "1e5", "3.10", "1-2", "2027-01-05", "TRUE"]
        kept = ["42", "0", "123456789012345", "shop.order:7", "order-12"]
        jobs = [Queue().enqueue(None, subject=text, job_id=text) for text in changed + kept]
        text = self.ask(JOBS, "export_csv", *jobs, confirmed="yes").content.decode("utf-8-sig")
        cells = [(row["job_id"], row["subject"]) for row in csv.DictReader(io.StringIO(text))]
        expected = [f"{text}\t" for text in changed] + kept
        self.assertCountEqual(cells, zip(expected, expected, strict=True))


class FindingTests(ActionCase):
    @tag("lengthy")
    def test_invalid_filter_selects_nothing_and_says_why(self):
        self.dead()
        for name in ("day", "cause", "batch", "after", "state", "skipped"):
            with self.subTest(name):
                page = self.client.get(LETTERS, {"queue": "default", name: "wrong"})
                self.assertContains(page, "“wrong” is not a valid")
                self.assertEqual(self.listed(page), set())

    def test_nul_in_a_filter_is_no_server_error(self):
        self.assertContains(self.client.get(JOBS, {"day": "\0"}), "is not a valid day")

    def test_older_than_is_a_choice_and_the_fields_name_their_zone(self):
        old, _ = self.dead(), self.dead()
        age(old, seconds=25 * HOUR)
        with self.settings(TIME_ZONE="Asia/Tokyo"):
            page = self.client.get(LETTERS)
            self.assertContains(page, "Times are in Asia/Tokyo.")
            self.assertEqual(self.listed(self.click(page, "Older than 24 hours")), {old.pk})

    @mock.patch.object(filters, "SAMPLE_SIZE", 1)
    def test_menu_has_a_queue_behind_newer_dead_letters(self):
        self.dead("rare")
        self.dead()
        self.assertContains(self.client.get(LETTERS), 'href="?queue=rare"')

    @tag("lengthy")
    def test_ways_to_write_a_number_find_the_same_job(self):
        job, _ = Queue().enqueue_many([{"order_id": 12}, {"order_id": 123, "copies": 12}])
        for text in ("order 12", "order=12", "order: 12", "order 12.", "order:12"):
            with self.subTest(text):
                self.assertEqual(self.listed(self.client.get(JOBS, {"q": text})), {job.pk})

    def test_batch_is_found_by_its_shown_title(self):
        batch, other = Batch(), Batch()
        for one in (batch, other):
            Queue().enqueue(None, batch=one)
        rows = self.client.get(BATCHES, {"q": f"Batch {batch.id[:8]}"}).context["rows"]
        self.assertEqual([row["batch"].id for row in rows], [batch.id])
