"""The Keys page, and the reasons that the job list gives for blocked jobs."""

from django.contrib.admin.models import LogEntry
from django.db import connection
from django.test import TestCase, tag
from django.test.utils import CaptureQueriesContext
from django.urls import reverse

from django_nobroker import Batch, Job, Limit, Queue, Rate, Unique, transitions
from django_nobroker.models import Ticket
from django_nobroker.reports.gates import Gate
from tests.gates.base import admit
from tests.support.admin.users import staff

JOBS = reverse("admin:nobroker_job_changelist")
KEYS = reverse("admin:nobroker_keycontrol_changelist")


def gate_url(name):
    return reverse("admin:nobroker_job_gate", args=[Gate(name).slug])


class KeysCase(TestCase):
    def setUp(self):
        self.client.force_login(staff("view_job", "pause_key"))
        self.queue = Queue(max_attempts=1)


class BlockerTests(KeysCase):
    def reason(self, job):
        rows = self.client.get(JOBS).context["cl"].result_list
        return next(row.blocker for row in rows if row.pk == job.pk)

    @tag("exhaustive")
    def test_list_and_its_refresh_link_to_the_key(self):
        holder, waiter = self.queue.enqueue_many("ab", limit=Limit(1, key="<b>"))
        later = self.queue.enqueue("c", limit=Limit(1, key="<b>"), delay=3600)
        admit()
        self.assertEqual(self.reason(later), "")
        link = f'<a href="{gate_url("limit:<b>")}">Limit “&lt;b&gt;”</a>'
        self.assertContains(self.client.get(JOBS), link, count=1)
        cells = self.client.get(reverse("admin:nobroker_job_cells"), {"ids": waiter.pk})
        self.assertContains(cells, link)
        self.assertEqual(self.reason(holder), "")

    def test_followers_name_their_survivors_without_a_query_each(self):
        counts = set()
        for key in "ab":
            for subject in ("ann", "bob"):
                follower = self.queue.enqueue(1, subject=subject, unique=Unique(key=key))
                admit()
            with CaptureQueriesContext(connection) as queries:
                reason = self.reason(follower)
            counts.add(len(queries))
            survivor = Job.objects.filter(subject="ann").latest("pk").pk
            self.assertIn(
                f'{survivor}/change/">Waiting to merge into job {survivor}, which', reason
            )
        self.assertEqual(len(counts), 1)

    def test_key_with_a_secret_is_masked_and_not_linked(self):
        _, waiter = self.queue.enqueue_many([{"token": "hunter2!"}] * 2, ordered="key")
        admit()
        Ticket.objects.filter(gate="ordered:key").update(gate="ordered:hook:hunter2!")
        self.assertEqual(self.reason(waiter), "Ordering key “hook:●●●●●●”")

    @tag("lengthy")
    def test_paused_key_is_named_before_a_full_one(self):
        gates = {"limit": Limit(1, key="shop"), "rate": Rate(9, per=60, key="api")}
        _, waiter = self.queue.enqueue_many("ab", **gates)
        admit()
        transitions.pause_key("default", "rate:api", None, by="ann")
        self.assertIn("Rate limit “api” is paused", self.reason(waiter))

    @tag("exhaustive")
    def test_dead_parent_is_named_only_to_jobs_that_need_its_success(self):
        with Batch() as batch:
            parent, _ = self.queue.enqueue_many("ab", batch=batch)
        child = self.queue.enqueue("c", after=parent)
        cleanup = self.queue.enqueue("d", after_ended=batch)
        admit()
        self.assertIn("Waiting for other jobs", self.reason(child))
        self.queue.nack(self.queue.lease_one())
        admit()
        self.assertIn(f"Waiting for job {parent.pk}, which is dead", self.reason(child))
        self.assertIn("Waiting for a batch", self.reason(cleanup))

    @tag("exhaustive")
    def test_query_count_does_not_grow_with_blocked_jobs(self):
        counts = []
        for keys in ("a", "bcdefg"):
            for key in keys:
                payloads = [1, 2, "x" * 20_000]
                self.queue.enqueue_many(payloads, ordered=key, subject=f"auth.user:{key}")
            admit()
            with CaptureQueriesContext(connection) as queries:
                self.assertContains(self.client.get(JOBS), f"Ordering key “{key}”")
            counts.append(len(queries))
        self.assertEqual(*counts)


@tag("exhaustive")
class KeysPageTests(KeysCase):
    def batch(self, name):
        with Batch(name=name) as batch:
            self.queue.enqueue(1, batch=batch)
        return batch

    def test_index_links_to_keys(self):
        self.assertContains(self.client.get(reverse("admin:index")), f'href="{KEYS}"')

    def test_unfinished_batches_are_listed_and_found_by_name(self):
        self.batch("Import done")
        self.queue.ack(self.queue.lease_one())
        batch = self.batch("Import <b>")
        admit()
        link = f'<a href="{gate_url(batch.gate)}">Import &lt;b&gt;</a>'
        for search in ("", "import", batch.id):
            page = self.client.get(KEYS, {"q": search})
            self.assertContains(page, link, count=1)
            self.assertNotContains(page, "Import done")
        self.assertNotContains(self.client.get(KEYS, {"q": "export"}), link)
        self.assertContains(self.client.get(gate_url(batch.gate)), "Batch: Import &lt;b&gt;")

    def test_masked_part_of_a_name_is_neither_shown_nor_found(self):
        batch = self.batch("Sync https://ann:hunter2@example.org/")
        self.assertNotContains(self.client.get(KEYS), "hunter2")
        self.assertNotContains(self.client.get(KEYS, {"q": "hunter"}), gate_url(batch.gate))

    def test_recent_action_leads_to_the_key(self):
        self.queue.enqueue(1, limit=Limit(1, key="a_b/c"))
        url = gate_url("limit:a_b/c")
        self.client.post(url, {"action": "pause"})
        self.assertRedirects(self.client.get(LogEntry.objects.get().get_admin_url()), url)
