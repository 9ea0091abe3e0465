"""The recipes of the guide to heavy jobs."""

import shutil
import signal
import tempfile
import wave
from collections import Counter
from datetime import timedelta
from io import StringIO
from pathlib import Path
from unittest import mock, skipUnless

from django.core.management import call_command
from django.db import transaction
from django.test import SimpleTestCase, TransactionTestCase, override_settings, tag
from django.utils import timezone

from django_nobroker import Job, Queue
from django_nobroker.testing import run_due
from testproject.shop.media import tasks
from testproject.shop.models import Passage
from tests.concurrency.stage import ProcessTestCase
from tests.docs.pages import page
from tests.docs.play import QUOTED
from tests.shop.media import BAD, embed_and_die, stand_in
from tests.support.processes import ROOT
from tests.support.work import Quiet


class ReplicaRouter:
    def db_for_read(self, model, **hints):
        return "replica" if model is Passage else None


class Embedding(Quiet):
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


@tag("any-database")
class EmbeddingTests(Embedding, TransactionTestCase):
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


@tag("faults")
@skipUnless(hasattr(signal, "SIGKILL"), "needs signals")
class KillTests(Embedding, ProcessTestCase):
    def test_each_good_item_is_written_once_despite_a_bad_item_and_a_kill(self):
        self.add(BAD if number == 40 else "x" * number for number in range(1000))
        self.passages.jobs.update(max_attempts=3)
        embed_and_die.enqueue(40)
        self.worker().wait(-signal.SIGKILL)
        self.assertEqual(self.job_states()["leased"], 32)
        written = [passage.pk for passage in Passage.objects.all() if passage.vector]
        self.assertEqual(len(written), self.job_states()["done"])

        update = Passage.objects.bulk_update

        def note(passages, fields):
            transaction.on_commit(lambda: written.extend(passage.pk for passage in passages))
            update(passages, fields)

        past = timezone.now() - timedelta(minutes=1)
        self.passages.jobs.filter(state="leased").update(lease_expires_at=past)
        call_command("nobroker", "recover", stdout=StringIO())

        def is_finished():
            self.passages.jobs.filter(state="ready").update(available_at=past)
            tasks.embed_pending.call(mock.Mock(job=mock.Mock(stopping=False)))
            return self.job_states().keys() <= {"done", "dead"}

        with mock.patch.object(Passage.objects, "bulk_update", note):
            self.wait_for(is_finished, "the end of all items")
        good = Passage.objects.exclude(text=BAD)
        self.assertEqual(sorted(written), sorted(passage.pk for passage in good))
        self.assertTrue(all(passage.vector == [len(passage.text)] for passage in good))
        [dead] = self.passages.dlq()
        self.assertEqual(dead.payload, Passage.objects.get(text=BAD).pk)
        self.assertIn("unreadable", dead.last_error)
        self.assertEqual(self.job_states(), {"done": 999, "dead": 1})


@tag("exhaustive", "any-database")
@skipUnless(shutil.which("ffmpeg"), "needs ffmpeg")
class ProgramTests(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.source = folder / "upload"
        self.target = folder / "audio.wav"

    def extract(self):
        tasks.extract_audio.enqueue(str(self.source), str(self.target))
        run_due()
        return Job.objects.get()

    def test_audio_is_extracted(self):
        with wave.open(str(self.source), "wb") as file:
            file.setparams((1, 2, 8000, 0, "NONE", ""))
            file.writeframes(bytes(1600))
        self.assertEqual(self.extract().state, "done")
        with wave.open(str(self.target)) as file:
            self.assertEqual(file.getnframes(), 800)

    def test_failure_keeps_ffmpegs_message_and_leaves_no_result(self):
        self.source.write_text("This is no video.")
        self.assertIn("Invalid data", self.extract().last_error)
        self.assertFalse(self.target.exists())


class GuideTests(SimpleTestCase):
    def test_guide_quotes_the_recipes(self):
        source = (ROOT / "testproject/shop/media/tasks.py").read_text("utf-8")
        for block in page("docs/how-to/heavy-jobs.md").of("python"):
            self.assertIn(QUOTED, block.marks)
            self.assertIn(block.text, source)
