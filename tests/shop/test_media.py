"""The shop's media jobs, which follow the guide to heavy jobs."""

from collections import Counter
from unittest import mock

from django.db import transaction
from django.test import SimpleTestCase, TransactionTestCase, override_settings, tag

from django_nobroker import JobTimeout, Queue
from django_nobroker.testing import run_due
from testproject.shop.media import tasks
from testproject.shop.models import Passage
from tests.docs.pages import page
from tests.docs.pasting import blocks_until, definitions, paste
from tests.shop.media import stand_in
from tests.support.processes import ROOT
from tests.support.work import Quiet


class ReplicaRouter:
    def db_for_read(self, model, **hints):
        return "replica" if model is Passage else None


@tag("any-database")
class EmbeddingTests(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        self.enterContext(stand_in())
        self.addCleanup(tasks.load_model.cache_clear)
        self.passages = Queue("passages")

    @transaction.atomic
    def add(self, texts):
        for text in texts:
            tasks.add_passage(text)

    def embed_pending(self):
        tasks.embed_pending.enqueue()
        run_due(raise_errors=True)

    def job_states(self):
        return Counter(self.passages.jobs.values_list("state", flat=True))

    @tag("exhaustive")
    def test_one_model_embeds_many_items_in_each_call(self):
        for count in (33, 2):
            self.add(["abc"] * count)
            self.embed_pending()
        self.assertEqual(tasks.load_model().calls, [32, 1, 2])
        self.assertEqual([passage.vector for passage in Passage.objects.all()], [[3]] * 35)
        self.assertEqual(self.job_states(), {"done": 35})

    def test_cancelled_and_deleted_items_do_not_hold_up_the_others(self):
        self.add(["first", "deleted", "cancelled", "last"])
        Passage.objects.filter(text="deleted").delete()
        cancelled = self.passages.jobs.order_by("pk")[2]
        model = tasks.load_model()
        encode = model.encode

        def cancel_and_encode(texts):
            self.passages.cancel(cancelled)
            return encode(texts)

        with mock.patch.object(model, "encode", cancel_and_encode):
            self.embed_pending()
        vectors = dict(Passage.objects.values_list("text", "vector"))
        self.assertEqual(vectors, {"first": [5], "cancelled": [], "last": [4]})
        self.assertEqual(self.job_states(), {"done": 3, "cancelled": 1})

    def test_items_are_not_read_from_a_replica(self):
        self.add(["abc"])
        with override_settings(DATABASE_ROUTERS=[ReplicaRouter()]):
            self.embed_pending()
        self.assertEqual(Passage.objects.get().vector, [3])

    def test_stopping_worker_leases_no_more_items(self):
        self.add(["abc"])
        tasks.embed_pending.call(mock.Mock(job=mock.Mock(stopping=True)))
        self.assertEqual(self.job_states(), {"ready": 1})

    def test_run_ends_after_a_minute_and_leaves_the_rest(self):
        self.add(["abc"] * 33)
        with mock.patch.object(tasks, "time", mock.Mock(**{"monotonic.side_effect": [0, 0, 61]})):
            self.embed_pending()
        self.assertEqual(self.job_states(), {"done": 32, "ready": 1})

    def test_time_limit_is_not_blamed_on_the_items(self):
        self.add(["abc"] * 2)
        timeout = mock.patch.object(tasks.load_model(), "encode", side_effect=JobTimeout)
        with timeout, self.assertRaises(JobTimeout):
            tasks.embed_pending.call(mock.Mock(job=mock.Mock(stopping=False)))
        self.assertEqual(self.job_states(), {"leased": 2})


class GuideTests(SimpleTestCase):
    def test_jobs_follow_the_guide(self):
        files = paste(blocks_until(page("docs/how-to/heavy-jobs.md")))
        guide = definitions(files["shop.embeddings"] + files["shop.tasks"])
        own = definitions((ROOT / "testproject/shop/media/tasks.py").read_text("utf-8"))
        self.assertEqual(own, guide)
