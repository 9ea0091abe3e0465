"""Chords of Celery tasks."""

from decimal import Decimal
from unittest import mock

from celery import chord, group
from django.test import TestCase, tag

from django_nobroker import Job, Queue
from django_nobroker.celery import chords
from django_nobroker.models import CeleryRecord
from django_nobroker.testing import run_due

from .base import BridgeMixin
from .project import calls


class ChordTests(BridgeMixin, TestCase):
    def run_twice(self, queue):
        run_due(queue)
        Job.objects.filter(queue=queue).update(state="ready", finished_at=None)
        run_due(queue)

    @tag("exhaustive")
    def test_callback_runs_once_if_parts_run_twice(self):
        echo = self.task("echo")
        result = chord([echo.s(name).set(queue=name) for name in "ab"])(echo.s())
        self.run_twice("a")
        run_due("celery")
        self.run_twice("b")
        run_due()
        self.assertEqual(calls, ["a", "a", "b", "b", ["a", "b"]])
        self.assertEqual(result.result, ["a", "b"])

    def test_chord_works_with_a_router_that_reads_arguments(self):
        def route(name, args, kwargs, options, **extra):
            return {"queue": kwargs["value"]} if name == "echo" else None

        self.configure(task_routes=[route])
        echo = self.task("echo")
        chord([echo.s(value="a"), echo.s(value="a")])(echo.si(value="b"))
        run_due()
        self.assertEqual(calls, ["a", "a", "b"])

    @tag("lengthy")
    def test_nested_and_ignored_results(self):
        echo = self.task("echo")
        inner = group(echo.s(2), echo.s(3).set(ignore_result=True)) | echo.s()
        result = chord([echo.s(1) | echo.s(), inner])(echo.s())
        run_due()
        self.assertEqual(result.result, [1, [2, 3]])

    @tag("lengthy")
    def test_results_of_a_group_beside_a_task_stay_nested(self):
        echo = self.task("echo")
        result = chord([echo.s(1), echo.s(2) | group(echo.s(), echo.s())])(echo.s())
        run_due()
        self.assertEqual(result.result, [1, [2, 2]])

    @tag("lengthy")
    def test_chord_that_is_applied_again_waits_for_its_new_parts(self):
        echo = self.task("echo")
        signature = chord([echo.s(name).set(queue=name) for name in "ab"], echo.s())
        signature.freeze()
        signature.apply_async()
        run_due("a")
        Job.objects.all().delete()
        signature.apply_async()
        run_due("b")
        run_due("celery")
        self.assertEqual(calls, ["a", "b"])
        run_due()
        self.assertEqual(calls, ["a", "b", "a", ["a", "b"]])

    @tag("exhaustive")
    def test_failed_chord_completes_when_its_part_is_retried(self):
        echo = self.task("echo")
        chord([echo.s(1), self.task("shop.log-in").s("a", "b")])(echo.s().on_error(echo.si("oh")))
        run_due()
        self.assertEqual(calls, [1, "call", "ConnectionError", "oh"])
        calls.append("service is up")
        Queue("celery").requeue_dead()
        run_due()
        self.assertEqual(calls[-1], [1, None])

    @tag("lengthy")
    def test_chord_outlasts_the_stored_results(self):
        echo = self.task("echo")
        chord([echo.s(Decimal(1)).set(queue="a"), echo.s(2)])(echo.s())
        run_due("a")
        self.app.backend.client.cache.clear()
        run_due()
        self.assertEqual(calls[-1], [Decimal(1), 2])
        self.assertFalse(CeleryRecord.objects.filter(kind="part").exists())

    @tag("exhaustive")
    def test_callback_runs_once_although_jobs_are_not_kept(self):
        echo = self.task("echo")
        chord([echo.s(1).set(queue="a"), echo.s(2)])(echo.s())
        run_due()
        Job.objects.exclude(queue="a").delete()
        self.run_twice("a")
        run_due()
        self.assertEqual(calls.count([1, 2]), 1)

    @tag("lengthy")
    def test_callback_keeps_its_options(self):
        echo = self.task("echo")
        callback = echo.s().set(queue="urgent", priority=9, countdown=3600, time_limit=5)
        chord([echo.s(1), echo.s(2)])(callback)
        run_due("celery")
        self.assertEqual(Job.objects.get(queue="urgent").priority, 100)
        run_due()
        job = Job.objects.delayed().get()
        self.assertEqual((job.queue, job.priority), ("urgent", 9))
        self.assertEqual(job.system_metadata["time_limits"], [5, 0])

    @tag("lengthy")
    def test_generated_and_added_parts(self):
        echo = self.task("echo")

        @self.app.task(name="grow", bind=True, shared=False)
        def grow(task):
            task.add_to_chord(echo.s(3))
            return 2

        result = chord(part for part in (echo.s(1), grow.s()))(echo.s())
        run_due()
        self.assertEqual(result.result, [1, 2, 3])

    def test_chord_that_release_0_3_has_started_completes(self):
        echo = self.task("echo")
        result = chord([echo.s(1), echo.s(2).set(ignore_result=True)])(echo.s())
        CeleryRecord.objects.all().delete()
        stored = {"id": "old", "parts": [part.as_tuple() for part in result.parent.results]}
        self.app.backend.store_result(f"chord-{result.parent.id}", stored, "CHORD")
        run_due()
        self.assertEqual(result.result, [1, 2])

    def test_chord_completes_if_its_size_is_set_while_a_part_ends(self):
        echo, record_part = self.task("echo"), chords._record_part
        result = chord([echo.s(1)])(echo.s())
        self.app.backend.client.cache.clear()
        CeleryRecord.objects.filter(name="size").delete()

        def set_size_and_record(backend, request, *args):
            backend.set_chord_size(request.group, 1)
            record_part(backend, request, *args)

        with mock.patch.object(chords, "_record_part", set_size_and_record):
            run_due()
        self.assertEqual(result.result, [1])

    @tag("exhaustive")
    def test_callback_runs_once_if_a_part_is_retried_before_the_join(self):
        echo = self.task("echo")
        chord([self.task("shop.log-in").s("a", "b")] * 2)(echo.s().set(queue="later"))
        run_due("celery")
        calls.append("service is up")
        Queue("celery").requeue_dead()
        run_due("celery")
        run_due()
        self.assertEqual(calls.count([None, None]), 1)
