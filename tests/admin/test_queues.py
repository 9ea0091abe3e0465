"""The pages of the queues: their figures and charts, and who may pause what."""

from django.contrib.admin.models import LogEntry
from django.db import connection
from django.test import TestCase, override_settings, tag
from django.urls import reverse
from django.utils import timezone

from django_nobroker import Limit, Queue, transitions
from django_nobroker.db.clock import Ahead
from django_nobroker.models import Format, QueueControl, Schedule, WorkerProcess
from tests.support.admin.queues import address, text
from tests.support.admin.users import staff
from tests.support.admin_pages import BAR_QUERIES
from tests.support.reports import minute
from tests.support.rows import alter, expire

LIST = "admin:nobroker_queuecontrol_changelist"
# With the one for the session, the user, and what the user may do, twice.
MOST_QUERIES = 18 + BAR_QUERIES


@tag("exhaustive")
class ListTests(TestCase):
    def setUp(self):
        self.client.force_login(staff("view_job"))

    def test_list_shows_the_counts_of_a_queue(self):
        Queue("mail").enqueue_many(range(1200))
        Queue("mail").enqueue(1, delay=60)
        Queue("mail").lease(2)
        page = self.client.get(reverse(LIST))
        self.assertRegex(text(page), r" mail 1,198 1 0 2 0 ")
        self.assertContains(page, f'href="{address("mail")}"')

    def test_query_count_does_not_grow_with_queues(self):
        for number in range(30):
            Queue(f"q{number}").enqueue(1)
            minute(f"q{number}", back=2, done=1)
        # PostgreSQL counts many lanes with other planner settings, inside a savepoint.
        for_planner = 4 if connection.vendor == "postgresql" else 0
        with self.assertNumQueries(MOST_QUERIES - 1 + for_planner):
            self.client.get(reverse(LIST))

    def test_running_blocked_and_retried_jobs_stay_within_the_query_limit(self):
        queue = Queue("mail")
        queue.enqueue_many(range(3), limit=Limit(1))
        queue.enqueue_many(range(3))
        queue.nack(queue.lease(3)[0], delay=60)
        minute("mail", back=9, done=1, failed=2)
        with self.assertNumQueries(MOST_QUERIES):
            self.client.get(reverse(LIST))

    def test_queue_that_fails_after_its_last_success_is_reported(self):
        queue = Queue("mail")
        queue.enqueue_many(range(3))
        for job in queue.lease(3):
            queue.nack(job, delay=3600)
        minute("mail", back=9, done=1)
        minute("mail", back=1, failed=3)
        self.assertIn(
            "mail Queue The latest jobs have failed", text(self.client.get(reverse(LIST)))
        )

    def test_stalled_queue_is_reported_until_it_moves_or_is_paused(self):
        alter(Queue("mail").enqueue(1), available_at=Ahead(-3600))
        minute("mail", back=30, done=1)
        for page in (reverse(LIST), address("mail")):
            self.assertContains(self.client.get(page), "Stalled")
        transitions.pause("default", "mail")
        self.assertNotContains(self.client.get(reverse(LIST)), "Stalled")
        transitions.resume("default", "mail")
        minute("mail", back=2, done=1)
        with self.assertNumQueries(MOST_QUERIES - 1):
            self.assertNotContains(self.client.get(reverse(LIST)), "Stalled")

    def test_expired_leases_and_late_schedules_are_reported(self):
        Queue("mail").enqueue(1)
        expire(Queue("mail").lease_one())
        Schedule.objects.create(name="sync", every=60, payload_text="1", next_at=Ahead(-600))
        page = self.client.get(reverse(LIST))
        self.assertIn("mail Queue Jobs have expired leases", text(page))
        self.assertIn("Late sync", text(page))

    @override_settings(NOBROKER={"ENVIRONMENT": "staging"})
    def test_copy_of_another_environment_is_reported(self):
        Format.objects.create(key="env:production")
        for page in (reverse(LIST), address("mail")):
            self.assertContains(self.client.get(page), "belongs to production")

    def test_list_explains_why_jobs_are_not_running(self):
        Queue("mail").enqueue(1)
        transitions.pause("default", "mail", by="<b>ada</b>")
        page = self.client.get(reverse(LIST))
        self.assertContains(page, "Paused by &lt;b&gt;ada&lt;/b&gt; since")
        self.assertContains(page, "No running worker serves this queue.")
        self.assertContains(page, "no HANDLER")
        self.assertNotContains(page, "The queue is paused.")

    def test_served_queue_has_no_notes(self):
        Queue("mail").enqueue(1)
        WorkerProcess.objects.create(identity="w", queues="*")
        with override_settings(NOBROKER={"QUEUES": {"mail": {"HANDLER": "a.b"}}}):
            self.assertNotContains(self.client.get(reverse(LIST)), "nobroker-notes")

    def test_empty_list_explains_itself(self):
        self.assertContains(self.client.get(reverse(LIST)), "There are no queues yet")


class QueuePageTests(TestCase):
    def setUp(self):
        self.client.force_login(staff("view_job"))

    @tag("lengthy")
    def test_table_shows_the_chart_values_in_the_users_time_zone(self):
        written = minute("mail", back=5, done=12, failed=3, dead=1, wait_seconds=30, run_seconds=3)
        with timezone.override("Asia/Kolkata"):
            page = self.client.get(address("mail"))
            at = timezone.localtime(written.minute).strftime("%H:%M")
        self.assertIn(f" {at} 12 3 1 2 s 200 ms ", text(page))
        self.assertContains(page, f"<title>{at}: done 12</title>", html=False)
        self.assertContains(page, f"<title>{at}: retried 2, dead 1</title>")
        self.assertEqual(page.content.count(b'<svg class="nobroker-chart"'), 8)

    @tag("lengthy")
    def test_queue_page_takes_a_fixed_number_of_queries(self):
        Queue("mail").enqueue(1)
        minute("mail", done=1)
        with self.assertNumQueries(16 + BAR_QUERIES):
            self.client.get(address("mail"))

    def test_unknown_queue_has_a_note(self):
        self.assertContains(self.client.get(address("nosuch")), "not listed in the settings")

    def test_invalid_queue_name_is_not_found(self):
        for name in ("<script>alert(1)</script>", "a b", "x" * 129):
            self.assertEqual(self.client.get(address(name)).status_code, 404)

    def test_post_to_the_queue_page_is_forbidden(self):
        self.assertEqual(self.client.post(address("mail"), {"queue": "x"}).status_code, 403)


@tag("exhaustive")
class PauseTests(TestCase):
    def setUp(self):
        Queue("my_mail").enqueue(1)
        self.user = staff("view_job", "pause_queue", name="ada")
        self.client.force_login(self.user)

    def test_queue_can_be_paused_and_resumed(self):
        page = self.client.post(address("my_mail", "pause"), follow=True)
        self.assertRedirects(page, address("my_mail"))
        self.assertContains(page, "The queue my_mail is paused")
        self.assertEqual(QueueControl.objects.get().paused_by, "ada")
        self.assertTrue(Queue("my_mail").enqueue(2).created)
        page = self.client.post(address("my_mail", "resume"), {"from_list": "1"}, follow=True)
        self.assertRedirects(page, reverse(LIST))
        self.assertFalse(QueueControl.objects.exists())

    def test_pause_and_resume_appear_in_the_history(self):
        for button in ("pause", "resume"):
            self.client.post(address("my_mail", button))
        history = self.client.get(address("my_mail", "history"))
        self.assertContains(history, "Paused.")
        self.assertContains(history, "Resumed.")
        entry = LogEntry.objects.first()
        self.assertEqual((entry.user, entry.object_id), (self.user, "my_mail"))
        self.assertEqual(entry.get_admin_url(), address("my_mail"))

    def test_pausing_a_paused_queue_changes_nothing(self):
        transitions.pause("default", "my_mail", by="grace")
        page = self.client.post(address("my_mail", "pause"), follow=True)
        self.assertContains(page, "already paused")
        self.assertEqual(QueueControl.objects.get().paused_by, "grace")
        self.assertFalse(LogEntry.objects.exists())

    def test_get_request_does_not_pause(self):
        page = self.client.get(address("my_mail", "pause"), follow=True)
        self.assertRedirects(page, address("my_mail"))
        self.assertContains(page, "Nothing was done. Please try again.")
        self.assertFalse(QueueControl.objects.exists())

    def test_view_only_user_cannot_pause(self):
        self.client.force_login(staff("view_job", name="eve"))
        for page in (reverse(LIST), address("my_mail")):
            self.assertNotContains(self.client.get(page), "/pause/")
        for button in ("pause", "resume"):
            self.assertEqual(self.client.post(address("my_mail", button)).status_code, 403)
        self.assertFalse(QueueControl.objects.exists())

    def test_pause_permission_without_view_is_refused(self):
        self.client.force_login(staff("pause_queue", name="eve"))
        self.assertEqual(self.client.post(address("my_mail", "pause")).status_code, 403)
        for page in (reverse(LIST), address("my_mail")):
            self.assertEqual(self.client.get(page).status_code, 403)
