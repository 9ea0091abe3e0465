"""Instants in UTC whatever the settings say, and text compared byte for byte."""

from datetime import UTC, datetime, timedelta, timezone
from unittest import skipUnless

from django.db import connection
from django.db.models import Max, Q, Subquery
from django.test import SimpleTestCase, TestCase, override_settings, tag

from django_nobroker import Queue
from django_nobroker.db.fields import UTCDateTimeField, seconds_between
from django_nobroker.models import Job, WorkerProcess

from ..support.rows import alter

WHEN = datetime(2030, 6, 1, 12, 30, 15, 250_000, tzinfo=UTC)


def stored(job):
    """Return the instant in a row as the database itself counts it, in seconds since 1970."""
    forms = {
        "postgresql": "EXTRACT(EPOCH FROM available_at)",
        "mysql": "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', available_at) / 1000000.0",
        "sqlite": "(julianday(available_at) - julianday('1970-01-01')) * 86400.0",
    }
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT {forms[connection.vendor]} FROM nobroker_job WHERE id = %s", [job.pk]
        )
        return float(cursor.fetchone()[0])


class UTCDateTimeTests(TestCase):
    settings_to_try = (
        {"USE_TZ": True, "TIME_ZONE": "UTC"},
        {"USE_TZ": True, "TIME_ZONE": "Asia/Shanghai"},
        {"USE_TZ": False, "TIME_ZONE": "Asia/Shanghai"},
        {"USE_TZ": False, "TIME_ZONE": "America/New_York"},
    )

    def assertRoundTrip(self, value, wanted):
        job = Queue().enqueue({})
        alter(job, available_at=value)
        self.assertEqual(Job.objects.get(pk=job.pk).available_at, wanted)
        self.assertEqual(Job.objects.get(pk=job.pk).available_at.tzinfo, UTC)
        self.assertAlmostEqual(stored(job), wanted.timestamp(), delta=0.01)
        self.assertTrue(Job.objects.filter(pk=job.pk, available_at=value).exists())

    def test_aware_datetime_round_trips(self):
        ahead = timezone(timedelta(hours=5, minutes=30))
        for given in self.settings_to_try:
            with self.subTest(**given), self.settings(**given):
                self.assertRoundTrip(WHEN, WHEN)
                self.assertRoundTrip(WHEN.astimezone(ahead), WHEN)

    @override_settings(USE_TZ=False, TIME_ZONE="Asia/Shanghai")
    def test_naive_datetime_is_in_the_projects_time_zone(self):
        naive = datetime(2030, 6, 1, 20, 30)  # noqa: DTZ001
        self.assertRoundTrip(naive, datetime(2030, 6, 1, 12, 30, tzinfo=UTC))

    @override_settings(USE_TZ=False, TIME_ZONE="Europe/Berlin")
    def test_repeated_hour_at_the_end_of_dst_round_trips(self):
        for hour in (0, 1):
            when = datetime(2026, 10, 25, hour, 30, tzinfo=UTC)
            with self.subTest(hour=hour):
                self.assertRoundTrip(when, when)

    def test_reading_by_values_and_by_instance_is_the_same(self):
        job = Queue().enqueue({})
        alter(job, available_at=WHEN)
        for given in self.settings_to_try:
            with self.subTest(**given), self.settings(**given):
                found = Job.objects.values_list("available_at", flat=True).get(pk=job.pk)
                self.assertEqual(found, WHEN)


@tag("exhaustive")
class ComparisonTests(TestCase):
    def test_a_time_is_neither_before_nor_after_itself(self):
        job = Queue().enqueue({})
        jobs = Job.objects.filter(pk=job.pk)
        second, part = "2026-06-01 12:30:50", datetime(2026, 6, 1, 12, 30, 50, tzinfo=UTC)
        for when, forms in (
            (part, (second, f"{second}.000", f"{second}.000000")),
            (part.replace(microsecond=50_000), (f"{second}.050", f"{second}.050000")),
        ):
            for form in forms:
                with connection.cursor() as cursor:
                    # As other programs and this one write it.
                    cursor.execute("UPDATE nobroker_job SET available_at = %s", [form])
                with self.subTest(form):
                    self.assertTrue(jobs.filter(available_at__gte=when, available_at__lte=when))
                    self.assertFalse(jobs.filter(available_at__gt=when))
                    self.assertFalse(jobs.filter(available_at__lt=when))
                    tick = timedelta(milliseconds=1)
                    self.assertTrue(jobs.filter(available_at__gt=when - tick))
                    self.assertTrue(jobs.filter(available_at__lt=when + tick))


class UncheckedTimeTests(TestCase):
    """Columns that no constraint protects: any value that a database stores can be read."""

    odd = {
        "postgresql": [
            "infinity",
            "-infinity",
            "10000-01-01 00:00:00+00",
            "4713-01-01 00:00:00+00 BC",
        ],
        "mysql": ["0000-00-00 00:00:00", "2030-00-10 00:00:00", "2030-02-00 00:00:00"],
        "sqlite": ["", "garbage", "2030-13-01 00:00:00", "2030-01-01T00:00:00Z", 5, 0.5, b"\xff"],
    }[connection.vendor]

    def write(self, value):
        """Write a value as another program may, on MySQL without strict mode."""
        # In SQLite these bytes can be a text too, which its driver refuses to read.
        place = "CAST(%s AS TEXT)" if isinstance(value, bytes) else "%s"
        with connection.cursor() as cursor:
            if connection.vendor == "mysql":
                cursor.execute("SET @strict = @@sql_mode, sql_mode = ''")
            cursor.execute(f"UPDATE nobroker_job SET expired_seen_at = {place}", [value])
            cursor.execute(f"UPDATE nobroker_worker SET quiet_until = {place}", [value])
            if connection.vendor == "mysql":
                cursor.execute("SET sql_mode = @strict")

    @tag("exhaustive")
    def test_invalid_stored_time_reads_as_none(self):
        job = Queue().enqueue({})
        WorkerProcess.objects.create(identity="odd", queues="*")
        for value in self.odd:
            self.write(value)
            for given in UTCDateTimeTests.settings_to_try:
                with self.subTest(value=value, **given), self.settings(**given):
                    self.assertIsNone(Queue().list_jobs()[0].expired_seen_at)
                    self.assertIsNone(Job.objects.values().get()["expired_seen_at"])
                    self.assertIsNone(Job.objects.only("pk").get().expired_seen_at)
                    self.assertIsNone(Job.objects.aggregate(Max("expired_seen_at")).popitem()[1])
                    self.assertIsNone(WorkerProcess.objects.get().quiet_until)
        self.assertEqual(Queue().lease_one(), job)

    def test_valid_stored_time_reads_unchanged(self):
        job = Queue().enqueue({})
        alter(job, expired_seen_at=WHEN)
        latest = Max("expired_seen_at", filter=Q(queue="default"))
        for given in UTCDateTimeTests.settings_to_try:
            with self.subTest(**given), self.settings(**given):
                self.assertEqual(Job.objects.get().expired_seen_at, WHEN)
                self.assertEqual(Job.objects.aggregate(latest=latest), {"latest": WHEN})
                seen = Job.objects.values("expired_seen_at")
                self.assertTrue(Job.objects.filter(expired_seen_at__in=seen).exists())


@tag("exhaustive")
class SubqueryTests(TestCase):
    """What a subquery finds is compared with columns, not read by Python."""

    def setUp(self):
        self.job = Queue("a").enqueue({}, job_id="key")
        alter(self.job, available_at=WHEN)
        Queue("b").enqueue({})
        self.same = Job.objects.filter(pk=self.job.pk)

    def test_jobs_can_be_filtered_by_a_subquery(self):
        for given in UTCDateTimeTests.settings_to_try:
            for name in ("queue", "job_id", "payload_text", "available_at"):
                with self.subTest(name, **given), self.settings(**given):
                    found = Job.objects.filter(**{f"{name}__in": self.same.values(name)})
                    self.assertIn(self.job, found)
                    found = Job.objects.filter(**{name: self.same.values(name)[:1]})
                    self.assertIn(self.job, found)

    def test_subquery_values_are_converted_like_columns(self):
        for given in UTCDateTimeTests.settings_to_try:
            with self.subTest(**given), self.settings(**given):
                found = Job.objects.annotate(
                    key=Subquery(self.same.values("job_id")),
                    due=Subquery(self.same.values("available_at")),
                )
                self.assertEqual(set(found.values_list("key", "due")), {("key", WHEN)})


class SecondsBetweenTests(TestCase):
    def test_seconds_between_handles_loaded_and_assigned_times(self):
        Queue().enqueue(1)
        [job] = Queue().lease()
        waited = seconds_between(job, "available_at", "leased_at")
        self.assertEqual(waited, (job.leased_at - job.available_at).total_seconds())
        job.available_at = job.leased_at - timedelta(hours=1)
        self.assertEqual(seconds_between(job, "available_at", "leased_at"), 3600.0)
        job.leased_at = None
        self.assertEqual(seconds_between(job, "available_at", "leased_at"), 0.0)


class PreparationTests(SimpleTestCase):
    def test_none_stays_none(self):
        self.assertIsNone(UTCDateTimeField(null=True).get_db_prep_value(None, connection))


class BytewiseTests(TestCase):
    def test_keys_equal_under_a_collation_stay_distinct(self):
        keys = ["key", "Key", "KEY", "kéy", "ke\u0301y", "key ", " key", "key\t", "ß", "ss", "𝐤ey"]
        jobs = [Queue().enqueue(key, job_id=key) for key in keys]
        self.assertEqual(len({job.id for job in jobs}), len(keys))
        for key in keys:
            with self.subTest(key=key):
                self.assertEqual(Queue().get(key).payload, key)

    def test_keys_sort_by_bytes(self):
        for key in ("b", "B", "a", "é", "_"):
            Queue().enqueue({}, job_id=key)
        found = Job.objects.order_by("job_id").values_list("job_id", flat=True)
        self.assertEqual(list(found), ["B", "_", "a", "b", "é"])

    def test_queues_differ_by_case(self):
        Queue("emails").enqueue({})
        self.assertEqual(Queue("Emails").stats().total, 0)

    def test_four_byte_characters_are_stored(self):
        WorkerProcess.objects.create(identity="\U0001f600", name="\U0001f600", queues="\U0001f600")
        self.assertEqual(WorkerProcess.objects.get().queues, "\U0001f600")

    @skipUnless(connection.vendor == "sqlite", "other databases refuse such bytes")
    def test_invalid_utf8_is_read_escaped(self):
        job = Queue().enqueue({}, job_id="key")
        with connection.cursor() as cursor:
            cursor.execute("UPDATE nobroker_job SET payload = CAST(x'22ff22' AS TEXT)")
            cursor.execute("UPDATE nobroker_job SET subject = CAST(x'ff' AS TEXT)")
        [found] = Queue().list_jobs()
        self.assertEqual(
            (found.pk, found.payload_text, found.subject), (job.pk, '"\\xff"', "\\xff")
        )
