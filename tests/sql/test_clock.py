"""The clock's expressions give the same results on every database, and in every time zone."""

from datetime import UTC, datetime, timedelta

from django.db.models import F, Q
from django.test import TestCase, override_settings, tag

from django_nobroker import Job, Queue
from django_nobroker.db.clock import Ahead, BroughtForward, Now, Shifted, TimeOr
from tests.support.rows import alter
from tests.support.work import fresh

# Clocks in New York were put back 30 seconds after this.
PAST = datetime(2021, 11, 7, 5, 59, 30, 123456, tzinfo=UTC)
FUTURE = datetime(9001, 1, 1, microsecond=1, tzinfo=UTC)


class ExpressionTests(TestCase):
    def evaluate(self, expression, **columns):
        """Return what an UPDATE of a job with these columns writes, and the statement's time."""
        job = Queue().enqueue({})
        alter(job, **columns)
        alter(job, unknown_since=expression, created_at=Now())
        job = fresh(job)
        return job.unknown_since, job.created_at

    def test_time_or_replaces_only_null(self):
        for stored in (None, PAST, FUTURE):
            with self.subTest(stored):
                value, now = self.evaluate(TimeOr("started_at", Now()), started_at=stored)
                self.assertEqual(value, stored or now)

    def test_brought_forward_changes_only_matching_rows(self):
        expression = BroughtForward("available_at", where=Q(gated=True, available_at__gt=Now()))
        for gated, stored in [(False, FUTURE), (None, FUTURE), (True, PAST)]:
            with self.subTest(gated=gated):
                value, _ = self.evaluate(expression, gated=gated, available_at=stored)
                self.assertEqual(value, stored)
        value, now = self.evaluate(expression, gated=True, available_at=FUTURE)
        self.assertEqual(value, now)

    def test_shifted_adds_elapsed_time(self):
        for stored in (None, PAST, PAST + timedelta(hours=2), FUTURE):
            for by in (timedelta(minutes=1), -timedelta(minutes=1), timedelta(days=2)):
                with self.subTest(stored=stored, by=by):
                    value, _ = self.evaluate(Shifted("started_at", by), started_at=stored)
                    self.assertEqual(value, stored and stored + by)

    def test_ahead_by_a_column_adds_elapsed_time(self):
        # At least one of these crosses a change of daylight saving time.
        for days in (90, 180, 270):
            with self.subTest(days=days):
                value, now = self.evaluate(Ahead(F("snoozes") * 86400.0), snoozes=days)
                self.assertEqual(value - now, timedelta(days=days))

    @tag("lengthy")
    def test_spread_fills_its_period_and_is_drawn_anew(self):
        Queue().enqueue_many(range(200))
        orders = []
        for _ in range(2):
            Job.objects.all().cancel()
            Job.objects.all().retry(spread=timedelta(days=4))
            jobs = Job.objects.order_by("available_at")
            days = {(job.available_at - job.created_at).days for job in jobs}
            self.assertLessEqual({0, 1, 2, 3}, days)
            self.assertFalse(jobs.filter(available_at__gt=Ahead(4 * 86400)))
            orders.append([job.pk for job in jobs])
        self.assertNotEqual(*orders)


@override_settings(USE_TZ=False, TIME_ZONE="America/New_York")
class LocalTimeExpressionTests(ExpressionTests):
    """Without USE_TZ, Django puts PostgreSQL's session in the project's time zone."""
