"""The dialects: batches, packets, conflicts, and the choice of the alias."""

import json
from datetime import datetime
from functools import partial
from unittest import mock, skipUnless

from django.db import OperationalError, connection
from django.test import SimpleTestCase, TestCase, override_settings, tag
from hypothesis import example, given
from hypothesis import settings as limits
from hypothesis import strategies as st
from hypothesis.extra.django import TestCase as HypothesisTestCase

from django_nobroker import Queue, sql
from django_nobroker.models import Job
from django_nobroker.sql import mysql_packets
from django_nobroker.sql.base import Dialect
from django_nobroker.transitions import moves, settle
from django_nobroker.values.failures import Failure
from tests.support.dialects import IS_PLAIN
from tests.support.rows import alter


@tag("exhaustive", "locks")
class PacketTests(SimpleTestCase):
    @given(st.lists(st.integers(0, 400_000), max_size=30), st.integers(1_000, 500_000))
    def test_packets_keep_all_rows_and_fit_the_limit(self, sizes, limit):
        texts = ["x" * size for size in sizes]
        batches = list(mysql_packets.packets(texts, limit))
        self.assertEqual([text for batch in batches for text in batch], texts)
        for batch in batches:
            self.assertTrue(batch)
            self.assertTrue(len(batch) == 1 or sum(map(len, batch)) <= limit)

    def test_packet_has_at_most_a_thousand_rows(self):
        self.assertEqual(
            [len(batch) for batch in mysql_packets.packets(["{}"] * 2500, 10**9)], [1000, 1000, 500]
        )

    @given(st.text(st.sampled_from("ab\"\\'\x00é")))
    def test_escaped_size_counts_escape_characters(self, text):
        payload = json.dumps(text)
        escaped = payload.replace("\\", "\\\\").replace('"', '\\"').replace("'", "\\'")
        self.assertEqual(mysql_packets.escaped_size(payload), len(escaped))


class AliasTests(TestCase):
    def test_alias_comes_from_using_then_the_setting_then_the_router(self):
        self.assertEqual(Queue().alias, "default")
        self.assertEqual(Queue(using="other").alias, "other")
        with override_settings(DATABASE_ROUTERS=["tests.sql.test_sql.WritesElsewhere"]):
            self.assertEqual(Queue().alias, "jobs")
            with override_settings(NOBROKER={"DATABASE": "default"}):
                self.assertEqual(Queue().alias, "default")

    @override_settings(DATABASE_ROUTERS=["tests.sql.test_sql.ReadsElsewhere"])
    def test_reads_use_the_write_database(self):
        queue = Queue()
        queue.enqueue({}, job_id="key", max_attempts=1)
        self.assertFalse(queue.enqueue({}, job_id="key").created)
        queue.nack(queue.lease_one())
        self.assertEqual((queue.get("key").state, len(queue.dlq())), ("dead", 1))
        self.assertEqual((queue.stats().dead, len(queue.list_jobs())), (1, 1))
        self.assertEqual(queue.requeue_dead(), 1)
        self.assertTrue(queue.cancel("key"))
        self.assertEqual(queue.purge(), 1)


class WritesElsewhere:
    def db_for_write(self, model, **hints):
        return "jobs"


class ReadsElsewhere:
    def db_for_read(self, model, **hints):
        raise AssertionError(f"{model.__name__} was read from a replica")


class DialectTests(TestCase):
    def test_dialect_follows_the_vendor(self):
        self.assertIs(type(sql.dialect(mock.Mock(vendor="oracle"))), Dialect)
        module = type(sql.dialect(connection)).__module__.split(".")[-1]
        self.assertEqual(module, "base" if IS_PLAIN else connection.vendor)

    @skipUnless(not IS_PLAIN, "the plain path repeats nothing by itself")
    def test_conflicts_are_distinguished_from_errors(self):
        conflict = OperationalError({"mysql": 1213}.get(connection.vendor, "database is locked"))
        if connection.vendor == "postgresql":
            conflict.__cause__ = type("Cause", (Exception,), {"sqlstate": "40001"})()
        dialect = sql.dialect(connection)
        self.assertTrue(dialect.is_conflict(conflict))
        for error in (
            OperationalError(),
            OperationalError("no such table"),
            OperationalError(2006),
        ):
            self.assertFalse(dialect.is_conflict(error))

    def test_a_leased_job_is_an_ordinary_instance(self):
        Queue().enqueue({"a": 1}, job_id="key", subject="s", priority=3)
        held = Queue().lease_one()
        stored = Job.objects.get(pk=held.pk)
        self.assertEqual(held, stored)
        self.assertEqual(hash(held), hash(stored))
        self.assertEqual(held._state.db, "default")
        self.assertFalse(held._state.adding)
        self.assertEqual((held.created, held.lease_lost), (True, False))
        self.assertEqual((held.last_error, held.result, held.progress_note), (None, None, ""))
        self.assertEqual(set(held.get_deferred_fields()) & {"payload", "fence", "attempts"}, set())


class BatchTests(TestCase):
    """Each row gets its own values, whatever is in them."""

    def held(self, count):
        Queue().enqueue_many(range(count))
        return Queue().lease(count)

    def columns(self, pk):
        """Return the columns that a move sets; of a time, only that there is one."""
        row = Job.objects.values().get(pk=pk)
        del row["id"], row["queue"], row["payload_text"]
        return {
            name: datetime if isinstance(value, datetime) else value for name, value in row.items()
        }

    def test_each_row_of_a_batch_gets_its_own_values(self):
        jobs = self.held(50)
        outcomes = [
            settle.nacked(job, Failure(f"m.E{job.id}", f"error {job.id}"), job.payload * 60)
            for job in reversed(jobs)
        ]
        self.assertEqual(settle.apply("default", outcomes), {job.id for job in jobs})
        for job in Job.objects.all():
            attempt = job.failed_attempts.get()
            self.assertEqual((job.last_error, attempt.message), (f"error {job.id}",) * 2)
            self.assertEqual((job.error_class, attempt.error_class), (f"m.E{job.id}",) * 2)
            wait = (job.available_at - attempt.ended_at).total_seconds()
            self.assertAlmostEqual(wait, job.payload * 60, delta=5)

    def test_each_row_of_a_batch_gets_its_own_result(self):
        jobs = self.held(3)
        settle.apply("default", [settle.acked(job, f'"{job.id}é"') for job in jobs])
        for job in Job.objects.all():
            self.assertEqual(job.result, f'"{job.id}é"')

    def test_largest_fence_wraps_to_zero(self):
        [job] = self.held(1)
        alter(job, fence=2**62 - 1)
        job.fence = job.held_fence = 2**62 - 1
        self.assertEqual(settle.extend("default", [(job, 0.001)]), {job.id})
        self.assertEqual(settle.apply("default", [settle.acked(job)]), {job.id})
        self.assertEqual(Queue().get(id=job.id).fence, 0)

    @tag("lengthy")
    def test_single_row_update_matches_the_batch_update(self):
        values = {"float": 0.5, "integer": 1, "text": "%s", "time": "2030-01-02 03:04:05.678"}
        for move in [one for one in vars(moves).values() if isinstance(one, sql.Transition)]:
            for each in (move, moves.skipping(move)):
                given = [values[kind] for kind in each.columns.values()]
                alone, *others = [(job.id, job.lease_fence, *given) for job in self.held(3)]
                # Only jobs of different queues can have the same job_id.
                for pk, *_ in others:
                    Job.objects.filter(pk=pk).update(queue=str(pk))
                move_rows = partial(sql.dialect(connection).move, connection, each)
                changed = [move_rows(rows) for rows in ([alone], others)]
                with self.subTest(move.name, skips=each.skip_locked):
                    self.assertEqual([len(ids) for ids in changed], [1, 2])
                    first, *rest = [self.columns(pk) for pk, *_ in (alone, *others)]
                    self.assertEqual(rest, [first] * 2)
                Job.objects.all().delete()

    def test_empty_batch_sends_no_query(self):
        with self.assertNumQueries(0):
            self.assertEqual(settle.extend("default", []), set())

    @tag("lengthy")
    def test_batch_of_a_thousand_rows_is_applied(self):
        jobs = self.held(1000)
        self.assertEqual(len(settle.extend("default", [(job, 60) for job in jobs])), 1000)
        done = settle.apply("default", [settle.acked(job) for job in jobs])
        self.assertEqual(len(done), 1000)
        self.assertEqual(Queue().stats().done, 1000)


@tag("exhaustive", "locks")
class TextTests(HypothesisTestCase):
    @given(
        st.lists(
            st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\x00")), max_size=8
        )
    )
    @example(["NULL", "", " ", '"', "\\", '\\"', "{a,b}", "'%s"])
    @limits(max_examples=50, deadline=None)
    def test_any_error_text_is_stored_unchanged(self, texts):
        Queue().enqueue_many(texts)
        jobs = Queue().lease(len(texts) or 1)
        settle.apply(
            "default",
            [
                settle.rejected(job, Failure(message=text))
                for job, text in zip(jobs, texts, strict=True)
            ],
        )
        found = dict(Job.objects.values_list("pk", "last_error"))
        self.assertEqual([found[job.id] for job in jobs], texts)
