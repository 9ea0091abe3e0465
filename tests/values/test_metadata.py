"""Middleware writes a job's metadata when it is enqueued."""

from datetime import UTC, datetime, timedelta

from django.test import TestCase, override_settings
from django.utils import timezone, translation

from django_nobroker import Job, Queue, transitions
from django_nobroker.exceptions import SerializationError
from django_nobroker.middleware import LocaleMiddleware, chain
from django_nobroker.transitions.enqueue_options import EnqueueOptions
from tests.support.rows import insert


class Adding:
    metadata_roles = {}
    values = {}

    def enqueue(self, metadata):
        metadata.update(self.values)


class Undecorated:
    def run(self, job):
        yield


class Async:
    async def enqueue(self, metadata):
        pass


@override_settings(NOBROKER={"MIDDLEWARE": [f"{__name__}.Adding"]})
class MetadataTests(TestCase):
    def setUp(self):
        Adding.values = {}

    def test_empty_metadata_is_null(self):
        self.assertEqual(Queue().enqueue(1).metadata, {})
        self.assertIsNone(Job.objects.get().metadata_text)

    def test_every_enqueue_stores_metadata_and_the_claim_loads_it(self):
        queue = Queue()
        Adding.values = {"tenant": "ä'%s"}
        jobs = [queue.enqueue(1), queue.enqueue(2, job_id="a"), *queue.enqueue_many([3, 4])]
        jobs += queue.lease(4)
        with self.assertNumQueries(0):
            self.assertEqual([job.metadata for job in jobs], [Adding.values] * 8)

    def test_invalid_metadata_writes_nothing(self):
        for values, message in [
            ({"a": {1}}, "metadata['a'] is a set"),
            ({"a": "x" * 9000}, "the limit is 8,192"),
            ({"nobroker": 1}, "is reserved"),
        ]:
            Adding.values = values
            with self.subTest(message), self.assertRaises(SerializationError) as caught:
                Queue("mail").enqueue(1)
            self.assertIn(message, str(caught.exception))
            self.assertIn("queue mail", str(caught.exception))
        self.assertFalse(Job.objects.exists())

    def test_system_metadata_is_kept_apart(self):
        terms = EnqueueOptions(
            queue="a", max_attempts=1, metadata={"b": 1}, system_metadata={"c": 2}
        )
        transitions.enqueue("default", 1, terms)
        job = Job.objects.get()
        self.assertEqual((job.metadata, job.system_metadata), ({"b": 1}, {"c": 2}))

    def test_invalid_column_names_the_job(self):
        for text in ("{", "[]"):
            insert("1", metadata=text)
            job = Queue().lease_one()
            self.assertEqual(job.system_metadata, {})
            with self.assertRaisesMessage(SerializationError, f"metadata of {job}"):
                job.metadata  # noqa: B018

    def test_optional_columns_are_inserted_and_claimed(self):
        later = datetime(2999, 1, 1, tzinfo=UTC)
        terms = EnqueueOptions(queue="a", max_attempts=1)
        terms.new.columns.update(expires_at=later, gated=False)
        transitions.enqueue("default", 1, terms)
        transitions.enqueue_many("default", [2, 3], terms)
        jobs = Queue("a").lease(3)
        with self.assertNumQueries(0):
            self.assertEqual([(job.expires_at, job.gated) for job in jobs], [(later, False)] * 3)

    def test_unusable_middleware_fails_the_check(self):
        self.assertEqual(chain.check_middleware(), [])
        for name in ("Missing", "Undecorated", "Async"):
            with self.subTest(name), self.settings(NOBROKER={"MIDDLEWARE": [f"{__name__}.{name}"]}):
                [error] = chain.check_middleware()
                self.assertEqual(error.id, "nobroker.E013")
                self.assertIn(name, error.msg)


@override_settings(NOBROKER={"MIDDLEWARE": ["django_nobroker.middleware.LocaleMiddleware"]})
class LocaleTests(TestCase):
    def test_job_from_a_migration_gets_the_default_language(self):
        with translation.override(None):
            Queue().enqueue(1)
        with self.settings(LANGUAGE_CODE="de"), LocaleMiddleware().run(Queue().lease_one()):
            self.assertEqual(translation.gettext("Monday"), "Montag")

    def test_language_and_time_zone_are_restored(self):
        zones = [("Asia/Tokyo", 540), (timezone.get_fixed_timezone(-90), -90), (UTC, 0)]
        for zone, minutes in zones:
            with translation.override("de"), timezone.override(zone):
                Queue().enqueue(1)
            with self.subTest(zone), LocaleMiddleware().run(Queue().lease_one()):
                self.assertEqual(translation.get_language(), "de")
                self.assertEqual(timezone.localtime().utcoffset(), timedelta(minutes=minutes))
            self.assertEqual(translation.get_language(), "en-us")
