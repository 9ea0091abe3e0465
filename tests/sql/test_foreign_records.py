"""Rows that other programs write beside the jobs: what no page could show is refused."""

from datetime import UTC, datetime

from django.db import DatabaseError, connection, transaction
from django.test import TestCase

from django_nobroker.events.counters import add_to_minute
from django_nobroker.models import Attempt, Minute, QueueControl, WorkerProcess

# Times that each database has and Python has not.
NO_TIMES = {
    "postgresql": ("infinity", "-infinity", "0044-03-15 BC", "20000-01-01"),
    "mysql": ("0001-01-01 00:00:00", "9999-12-31 23:59:59"),
    "sqlite": ("garbage", "", "2024-01-01", "2024-13-01 00:00:00"),
}[connection.vendor]
NO_SECONDS = {
    "postgresql": ("NaN", "infinity", "-1"),
    "mysql": ("-1", "1e300"),
    "sqlite": ("many", "9e999", "-1"),
}[connection.vendor]


def insert(model, **columns):
    """Write a row by plain SQL, as another program would."""
    table, places = model._meta.db_table, ", ".join(["%s"] * len(columns))
    with connection.cursor() as cursor:
        cursor.execute(
            f"INSERT INTO {table} ({', '.join(columns)}) VALUES ({places})", [*columns.values()]
        )


class RecordTests(TestCase):
    rows = (
        (Attempt, {"job_id": 1, "fence": 1, "number": 1}, ("started_at", "ended_at")),
        (QueueControl, {"queue": "emails"}, ("paused_at",)),
        (WorkerProcess, {"identity": "a", "queues": "*"}, ("started_at", "heartbeat_at")),
        (Minute, {"queue": "emails", "minute": "2024-01-01 00:00:00"}, ("minute",)),
    )

    def assertRefused(self, model, **columns):
        with (
            self.subTest(table=model._meta.db_table, **columns),
            self.assertRaises(DatabaseError),
            transaction.atomic(),
        ):
            insert(model, **columns)

    def test_valid_rows_are_accepted(self):
        for model, columns, _ in self.rows:
            insert(model, **columns)
            self.assertEqual(model.objects.count(), 1)

    def test_minute_holds_very_large_wait_sums(self):
        tally = {"done": 1e6, "wait_seconds": 1e6 * 2e9}
        for _ in range(2):
            add_to_minute("default", "emails", datetime(2024, 1, 1, tzinfo=UTC), tally)
        self.assertEqual(Minute.objects.get().wait_seconds, 4e15)

    def test_invalid_times_are_refused(self):
        for model, columns, times in self.rows:
            for name in times:
                for value in NO_TIMES:
                    self.assertRefused(model, **{**columns, name: value})

    def test_invalid_numbers_are_refused(self):
        model, columns, _ = self.rows[-1]
        for value in NO_SECONDS:
            for name in ("wait_seconds", "run_seconds"):
                self.assertRefused(model, **columns, **{name: value})
        for name in ("done", "failed", "dead"):
            self.assertRefused(model, **columns, **{name: -1})
        self.assertRefused(WorkerProcess, identity="a", queues="*", concurrency=-1)

    def test_minutes_with_invalid_queue_names_are_refused(self):
        for name in ("", "a/b", "ä"):
            self.assertRefused(Minute, queue=name, minute="2024-01-01 00:00:00")
