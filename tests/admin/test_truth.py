"""Single cases of the admin's rules, which the walks in `test_rules` are too general for."""

import json
from datetime import UTC, datetime, timedelta
from unittest import mock

from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.auth.models import User
from django.contrib.contenttypes.models import ContentType
from django.test import override_settings, tag

from django_nobroker import Batch, Job, Queue, QueueError, Rate, schedule, transitions
from django_nobroker.admin import operations
from django_nobroker.admin.changelist import exporting
from django_nobroker.admin.findings import wording
from django_nobroker.db.clock import Ahead, Now
from django_nobroker.models import Attempt, KeyControl, Minute, QueueControl, Schedule, Step
from django_nobroker.reports import formatting
from django_nobroker.reports.health import Finding, Kind
from django_nobroker.transitions import operate, periodic
from tests.gates.base import admit
from tests.support.admin.queues import text
from tests.support.admin.walking import clicks, stop_one
from tests.support.admin_pages import CAUSES, JOBS, LETTERS, row_buttons
from tests.support.commands import nobroker
from tests.support.rows import HOUR, alter
from tests.support.work import states
from tests.task_samples import add

from .letters import dead
from .test_consequences import BATCHES, ActionCase

ROOT, PASSWORD, CHANGED = "/admin/nobroker/", "open-sesame", "changed in the meantime"
SCHEDULE = f"{ROOT}schedule/report/change/"


class Case(ActionCase):
    def page(self, job):
        return self.client.get(f"{JOBS}{job.pk}/change/")

    def submit(self, page, label, **typed):
        click = next(click for click in clicks(page) if click.label == label)
        return self.client.post(click.url, click.data | typed, follow=True)

    def edit(self, job, payload, **fields):
        form = self.client.get(f"{JOBS}{job.pk}/payload/")
        return self.submit(form, "Preview changes", payload=json.dumps(payload), **fields)


class SecretTests(Case):
    @tag("lengthy")
    def test_editor_names_the_place_that_repeats_a_removed_secret(self):
        places = {
            "payload.note": {},
            "job_id": {"job_id": f"in/{PASSWORD}"},
            "subject": {"subject": PASSWORD},
            "metadata.note": {"metadata_text": json.dumps({"note": PASSWORD})},
        }
        for place, columns in places.items():
            with self.subTest(place):
                rest = {} if columns else {"note": PASSWORD}
                job = Queue().enqueue({"password": PASSWORD, **rest})
                alter(job, priority=1, **columns)
                self.assertContains(self.edit(job, rest, save=""), f"is repeated in {place},")
                self.assertIn("password", Job.objects.get(pk=job.pk).payload)
                kept = self.edit(job, {"password": PASSWORD, "more": 1, **rest}, save="")
                self.assertContains(kept, "Payload edited.")

    @tag("lengthy")
    def test_secret_in_a_checkpoint_requires_a_restart(self):
        job = Queue().enqueue({"password": PASSWORD})
        Step.objects.create(job=job, name="login", kind="message", value=json.dumps(PASSWORD))
        preview = self.edit(job, {})
        self.assertNotContains(preview, 'value="keep"')
        self.assertContains(self.submit(preview, "Save", checkpoints="keep"), "Nothing was saved")
        self.submit(preview, "Save", checkpoints="delete")
        self.assertEqual((Job.objects.get().payload, Step.objects.count()), ({}, 0))

    @tag("lengthy")
    def test_schedule_keeps_a_secret_that_another_argument_repeats(self):
        schedule("report", add, args=[1, 2], every=HOUR)
        payload = {"args": [{"password": PASSWORD}, PASSWORD]}
        Schedule.objects.update(payload_text=json.dumps(payload))
        typed = json.dumps({"args": [1, PASSWORD]})
        answer = self.submit(self.client.get(SCHEDULE), "Save", payload_text=typed)
        self.assertContains(answer, "is repeated in payload.args[1],")
        self.assertContains(answer, 'name="reveals"')
        self.submit(answer, "Save", reveals="on")
        self.assertEqual(Schedule.objects.get().payload, {"args": [1, PASSWORD]})

    def test_password_that_equals_a_name_is_replaced_with_consent(self):
        job = Queue().enqueue({"user": PASSWORD, "password": PASSWORD})
        payload = {"user": PASSWORD, "password": "a new one"}
        refused = self.edit(job, payload)
        self.assertContains(refused, "or tick “Allow the old secret")
        self.assertContains(refused, 'name="reveals"')
        self.submit(self.submit(refused, "Preview changes", reveals="on"), "Save")
        self.assertEqual(Job.objects.get().payload, payload)

    @tag("lengthy")
    def test_consent_covers_only_the_payload_and_needs_the_permission(self):
        payload = {"user": PASSWORD, "password": PASSWORD}
        named, plain = Queue().enqueue(payload, job_id=PASSWORD), Queue().enqueue(payload)
        answer = self.edit(named, {"user": PASSWORD}, reveals="on", save="")
        self.assertContains(answer, "is repeated in job_id,")
        [click] = clicks(self.edit(plain, {"user": PASSWORD}, reveals="on"))[:1]
        self.log_in_with("view_job", "edit_job_payload", "retry_job")
        self.client.post(click.url, click.data)
        self.assertEqual([job.payload for job in Job.objects.all()], [payload, payload])

    @tag("lengthy")
    def test_editor_is_not_offered_to_someone_whom_it_refuses(self):
        plain = Queue().enqueue({"password": PASSWORD})
        repeating = Queue().enqueue({"password": PASSWORD}, job_id=PASSWORD)
        self.log_in_with("view_job", "edit_job_payload")
        self.assertContains(self.page(plain), "Edit payload")
        self.assertNotContains(self.page(repeating), "Edit payload")
        self.assertContains(self.page(repeating), "requires the permission to view masked values")
        self.assertNotContains(self.page(plain), "requires the permission")

    @tag("lengthy")
    def test_log_names_a_job_by_its_number_and_task(self):
        job = self.dead(job_id="offer-ann@example.org")
        alter(job, task="shop.offer")
        self.confirm(self.ask(LETTERS, "discard", job))
        self.assertEqual(LogEntry.objects.get().object_repr, f"job {job.pk} of shop.offer")
        LogEntry.objects.create(
            user=User.objects.get(),
            content_type=ContentType.objects.get_for_model(Job),
            object_id="5",
            object_repr="job 5 (offer-bob@example.org) in queue mail",
            action_flag=CHANGE,
        )
        self.log_in_with("view_job")
        self.assertContains(self.client.get(f"{JOBS}log/"), "job 5 in queue mail")


class MeantimeTests(Case):
    @tag("lengthy")
    def test_cancel_from_a_list_spares_a_job_that_has_started_since(self):
        running, starting, waiting = Queue().enqueue_many(range(3))
        Queue().lease_one()
        question = self.ask(JOBS, "cancel", running, starting, waiting)
        Queue().lease_one()
        self.assertContains(self.confirm(question), f"1 job was skipped because it {CHANGED}")
        self.assertEqual(states(running, starting, waiting), ["cancelled", "leased", "cancelled"])

    @tag("lengthy")
    def test_discard_spares_a_job_that_a_colleague_has_corrected(self):
        job, other = self.dead(), self.dead()
        questions = [self.ask(LETTERS, "discard", job, other)]
        questions.append(self.press(self.page(job), "/do/discard/"))
        self.edit(job, 1, save="")
        for question in questions:
            self.assertContains(self.confirm(question), CHANGED)
        self.assertEqual([*Job.objects.all()], [job])

    @tag("lengthy")
    def test_discard_from_an_old_list_spares_a_job_that_a_colleague_has_corrected(self):
        job, other = self.dead(), self.dead()
        old = self.client.get(LETTERS)
        self.edit(job, 1, save="")
        buttons = row_buttons(old)
        answer = self.client.post(LETTERS, buttons["discard", job.pk], follow=True)
        self.assertContains(answer, f"job #{job.pk} {CHANGED}")
        self.assertContains(self.submit(old, "discard"), f"job #{job.pk} {CHANGED}")
        self.confirm(self.client.post(LETTERS, buttons["discard", other.pk]))
        self.assertEqual([*Job.objects.all()], [job])
        self.confirm(self.client.post(LETTERS, row_buttons(answer)["discard", job.pk]))
        self.assertFalse(Job.objects.exists())

    @tag("lengthy")
    def test_schedule_is_not_saved_over_a_newer_change(self):
        schedule("report", add, args=[1, 2], every=HOUR)
        old = self.client.get(SCHEDULE)
        self.submit(self.client.get(SCHEDULE), "Save", every=60)
        refused = self.submit(old, "Save", priority=5)
        self.assertContains(refused, CHANGED)
        self.assertContains(self.submit(refused, "Save"), CHANGED)
        self.assertEqual([*Schedule.objects.values_list("every", "priority")], [(60, 0)])

    def test_schedule_runs_now_although_it_has_run_since(self):
        schedule("report", add, args=[1, 2], every=HOUR, overlap=True)
        page = self.client.get(SCHEDULE)
        periodic.run_now("default", "report")
        self.assertContains(self.submit(page, "Run now"), "Enqueued: report.")
        self.assertEqual(Job.objects.count(), 2)


class TruthTests(Case):
    @tag("lengthy")
    def test_figure_of_failed_jobs_opens_those_that_have_not_recovered(self):
        queue = Queue(max_attempts=2)
        queue.enqueue_many(range(16))
        jobs = queue.lease(16)
        for job in jobs:
            queue.nack(job, error=OSError("down"), delay=HOUR)
        for job in jobs[6:]:
            alter(job, state="done", finished_at=Now())
        Attempt.objects.update(ended_at=Ahead(-60))
        minute = datetime.now(UTC).replace(second=0, microsecond=0) - timedelta(minutes=3)
        Minute.objects.create(queue="default", minute=minute, done=14, failed=16)
        overview = self.client.get(f"{JOBS}overview/")
        self.assertIn("16 failed attempts", text(overview))
        self.assertIn("6 of 6 jobs failed", text(overview))
        listing = self.click(overview, "Show the jobs")
        self.assertEqual(self.listed(listing), {job.pk for job in jobs[:6]})
        question = self.submit(listing, "cancel", select_across=1)
        with mock.patch.object(operate, "CHUNK", 4), mock.patch.object(operations, "STEP", 0):
            answer = self.submit(self.confirm(question), "Continue")
        self.assertContains(answer, "6 jobs were cancelled.")

    @tag("lengthy")
    def test_cancelled_job_that_still_runs_is_stopping_and_takes_its_slot(self):
        job = stop_one()
        overview = self.client.get(f"{JOBS}overview/")
        self.assertIn("1 of 1 slot in use", text(overview))
        listing = self.click(overview, "Stopping")
        self.assertEqual(self.listed(listing), {job.pk})
        self.assertContains(listing, ">Stopping</span>")
        self.assertIn("1 of 1, 1 stopping", text(self.client.get(f"{ROOT}workerprocess/")))
        self.assertEqual([click.label for click in clicks(self.page(job))], ["Stop…"])
        self.assertContains(self.ask(JOBS, "discard", job), "does not apply")

    @tag("exhaustive")
    def test_action_in_several_steps_counts_each_dependant_once_and_logs_one_line(self):
        batch = Batch()
        letters = [self.dead(batch=batch) for _ in range(5)]
        Queue("mail").enqueue_many(range(4), after=batch)
        with mock.patch.object(operate, "CHUNK", 2), mock.patch.object(operations, "STEP", 0):
            answer = self.confirm(self.ask(LETTERS, "discard", *letters))
            for _ in range(2):
                answer = self.submit(answer, "Continue")
        self.assertContains(answer, "5 jobs were discarded. A worker will cancel 4 dependent jobs.")
        self.assertEqual(len(self.client.get(f"{JOBS}log/").context["rows"]), 1)

    @tag("lengthy")
    def test_confirmation_names_what_will_start(self):
        letter = self.dead()
        mail = Queue("mail").enqueue(None, after=letter)
        Queue("files").enqueue(None, after_ended=mail)
        admit()
        for action, named in (("discard", "it: files (1)."), ("skip", "them: files (1), mail (1)")):
            question = self.ask(LETTERS, action, letter)
            self.assertContains(question, f"will start once nothing else holds {named}")

    @tag("lengthy")
    def test_cancelled_batch_offers_only_the_retry_that_revives_it(self):
        with Batch() as batch:
            Queue().enqueue(None, batch=batch)
            Queue("mail").enqueue(None, after=batch)
        batch.cancel()
        admit()
        url = f"{BATCHES}{batch.id}/change/"
        self.assertEqual([click.label for click in clicks(self.client.get(url))], ["Resume…"])
        batch.jobs.delete()
        self.assertContains(self.submit(self.client.get(url), "Retry…"), "revives 1 cancelled job")

    @tag("lengthy")
    def test_timeline_of_a_job_that_has_never_failed_shows_who_did_what(self):
        job = Queue().enqueue(None, delay=HOUR)
        self.confirm(self.submit(self.page(job), "Cancel…"))
        self.submit(self.page(job), "Retry")
        entries = self.submit(self.page(job), "Run now").context["timeline"].recent
        shown = [(entry.what.partition(".")[0], entry.worker) for entry in entries]
        self.assertEqual(shown, [("Run now", "root"), ("Retry", "root"), ("Cancel", "root")])

    @tag("lengthy")
    def test_timeline_of_a_stopping_job_is_in_order(self):
        job = stop_one()
        alter(job, leased_at=Ahead(-60), finished_at=Ahead(-30))
        page = self.confirm(self.submit(self.page(job), "Stop…"))
        shown = [entry.what.partition(".")[0] for entry in page.context["timeline"].recent]
        self.assertEqual(shown, ["Stop requested for attempt 1", "Stop", "Cancelled", "Started"])

    def test_stop_of_a_dead_workers_job_is_only_a_request(self):
        Queue().enqueue(None)
        job = Queue().lease_one()
        page = self.confirm(self.submit(self.page(job), "Cancel and stop…"))
        for said in (page.text, nobroker("show", str(job.pk))):
            self.assertNotIn("told to stop", said)
        self.assertContains(page, "Stop requested for attempt 1")
        self.assertContains(page, "After: cancelled, stop requested.")

    @tag("lengthy")
    @override_settings(TIME_ZONE="Asia/Tokyo")
    def test_logged_time_is_shown_in_the_readers_zone(self):
        job = Queue().enqueue(None)
        alter(job, available_at=datetime(2040, 1, 1, tzinfo=UTC))
        self.submit(self.page(job), "Run now")
        for url in (f"{JOBS}{job.pk}/change/", f"{JOBS}{job.pk}/history/", f"{JOBS}log/"):
            page = self.client.get(url)
            self.assertContains(page, "due Jan. 1, 2040, 09:00:00 JST.")
            self.assertNotContains(page, " UTC")

    @tag("lengthy")
    def test_retry_of_a_cancelled_job_says_that_its_deadline_goes(self):
        timed, plain = Queue().enqueue(None, expires=HOUR), Queue().enqueue(None)
        transitions.cancel(Job.objects.all())
        said = "1 cancelled job loses its deadline"
        self.assertContains(self.ask(JOBS, "retry", timed, plain), said)
        self.assertNotContains(self.submit(self.page(plain), "Retry"), "deadline")
        self.assertContains(self.submit(self.page(timed), "Retry"), said)
        self.assertIsNone(Job.objects.get(pk=timed.pk).expires_at)

    @tag("lengthy")
    def test_log_names_the_queues_and_the_filter_of_a_purge_but_no_search(self):
        letters = [self.dead(queue, subject="ann") for queue in ("mail", "files", "mail")]
        url = f"{LETTERS}?error=builtins.OSError&q=ann"
        with mock.patch.object(operate, "CHUNK", 2), mock.patch.object(operations, "STEP", 0):
            question = self.ask(url, "discard", letters[0], select_across=1)
            self.submit(self.confirm(question), "Continue")
        [row] = self.client.get(f"{JOBS}log/").context["rows"]
        said = "Discard (queues files, mail; filter error=builtins.OSError, q=…)"
        self.assertEqual((row["line"].what, row["line"].count), (said, 3))

    def test_log_names_the_filter_of_ticked_rows(self):
        letters = [self.dead(), self.dead()]
        self.confirm(self.ask(f"{LETTERS}?before=2100-01-01", "discard", *letters))
        said = "Discard (queue default; selected from before=2100-01-01)"
        self.assertContains(self.client.get(f"{JOBS}log/"), said)

    def test_log_names_a_cause_without_its_data(self):
        dead(2, last_error="API returned 503 for ann@example.com, user 'ann'")
        self.confirm(self.press(self.client.get(CAUSES), 'value="retry"'))
        [row] = self.client.get(f"{JOBS}log/").context["rows"]
        self.assertIn("cause=“API returned 503 for …, user '…'”", row["line"].what)

    def test_log_has_no_name_from_a_cause(self):
        dead(2, last_error="Ann Smith (asmith, 山田): connection refused with 503")
        self.confirm(self.press(self.client.get(CAUSES), 'value="retry"'))
        [row] = self.client.get(f"{JOBS}log/").context["rows"]
        self.assertIn("cause=“… (…, …): connection refused with 503”", row["line"].what)

    def test_empty_search_says_when_done_jobs_are_deleted(self):
        own = {"QUEUES": {"mail": {"KEEP_DONE": 3600}}}
        for options, query, said in (
            ({}, {}, "Done and cancelled jobs are deleted after 1 d 0 h."),
            (own, {}, "Depending on their queue, done jobs are deleted after as little as 1 h"),
            (own, {"queue": "mail"}, "Done and cancelled jobs are deleted after 1 h"),
            ({"KEEP_DONE": None}, {}, ""),
            ({}, {"state": "ready"}, ""),
        ):
            with self.subTest(options=options, **query), self.settings(NOBROKER=options):
                page = self.client.get(JOBS, {"q": "ann", **query})
                self.assertContains(page, f"No jobs match. {said}")
                self.assertEqual("are deleted" in page.text, bool(said))

    @tag("lengthy")
    def test_timed_pause_shows_its_end_and_can_be_made_endless(self):
        letter, waiting = self.dead(), Queue().enqueue(None)
        Queue().pause(180)
        end = formatting.instant(QueueControl.objects.get().paused_until)
        self.assertContains(self.ask(LETTERS, "retry", letter), f"will wait until {end}")
        self.assertContains(self.page(waiting), f"It resumes at {end}")
        self.submit(self.client.get(f"{ROOT}queuecontrol/default/change/"), "Remove end")
        self.assertIsNone(QueueControl.objects.get().paused_until)

    @tag("lengthy")
    @override_settings(NOBROKER={"QUEUES": {"qa": {"GATES": {"rate": Rate(5, key="qa-api")}}}})
    def test_declared_key_is_found_in_any_case_and_paused_ahead_of_its_jobs(self):
        search = f"{ROOT}keycontrol/?q=QA-API"
        self.submit(self.click(self.client.get(search), "qa-api"), "Pause")
        self.assertEqual(KeyControl.objects.get().gate, "rate:qa-api")
        self.assertContains(self.client.get(search), "Paused by root")
        Queue("qa").enqueue(None)
        admit()
        self.assertIsNone(Queue("qa").lease_one())

    def test_recent_finding_is_not_a_minute_old(self):
        now = datetime.now(UTC)
        finding = Finding(Kind.PAUSED_QUEUE, since=now - timedelta(seconds=5))
        self.assertEqual(wording.when(finding, now)[1], "under a minute ago")

    def test_filter_with_nul_selects_nothing(self):
        Queue("a").enqueue(None)
        self.assertEqual(self.listed(self.client.get(f"{JOBS}?queue=a%00", follow=True)), set())

    def test_export_escapes_only_what_could_be_a_formula(self):
        cells = [exporting._cell(cell) for cell in ("5.0; +http", "5.0;+1", "5.0; =1")]
        self.assertEqual(cells, ["5.0; +http", "5.0;'+1", "5.0;' =1"])

    def test_all_runs_of_a_schedule_are_in_its_time_zone(self):
        schedule("report", add, args=[1, 2], cron="0 7 * * *", timezone="Asia/Tokyo")
        periodic.run_now("default", "report")
        # The last run, the next and four later ones.
        self.assertContains(self.client.get(SCHEDULE), " JST<", count=6)

    def test_schedule_name_that_no_url_can_have_is_refused(self):
        with self.assertRaisesMessage(QueueError, "no URL can contain it"):
            schedule("..", add, args=[1, 2], every=HOUR)
