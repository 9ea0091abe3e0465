"""job.each() over anything but a queryset."""

from collections import namedtuple
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from uuid import UUID, uuid4
from xml.etree.ElementTree import fromstring

from django.test import TestCase, tag

from django_nobroker import Job, Queue, Reject
from django_nobroker.models import Step
from django_nobroker.testing import run_due, run_interrupted
from tests.support.steps import nobroker
from tests.support.work import Quiet, fresh

from .tables import Row, Tables, counts, increment


@dataclass(slots=True)
class Slotted:
    number: int


class IterableTests(Quiet, Tables, TestCase):
    def loop(self, items, size, fail_at=None):
        def handler(job):
            with job.each(items(), size, name="rows") as rows:
                for pk in rows:
                    increment(Row(id=pk))
                    if pk == fail_at:
                        raise Reject

        return handler

    @tag("exhaustive")
    def test_every_item_is_processed_once(self):
        sources = [
            lambda: range(1, 11),
            lambda: (pk for pk in range(1, 11)),
            lambda: dict.fromkeys(range(1, 11)),
            lambda: Row.objects.order_by("pk").values_list("pk", flat=True).iterator(2),
        ]
        for items in sources:
            for size in (1, 3, 5, 11):
                Row.objects.update(count=0)
                job = Queue().enqueue(None)
                run_interrupted(handler=self.loop(items, size))
                self.assertEqual((fresh(job).state, counts()), ("done", [1] * 10))
                self.assertEqual(job.steps.get().rows_total, 10)

    @tag("lengthy")
    def test_chunk_size_may_change(self):
        Queue().enqueue(None)
        for size, fail_at in [(3, 5), (2, 8), (7, None)]:
            run_due(handler=self.loop(lambda: range(1, 11), size, fail_at))
            Queue().requeue_dead()
        self.assertEqual(counts(), [1] * 10)

    def test_items_after_the_cursor_may_change(self):
        Queue().enqueue(None)
        run_due(handler=self.loop(lambda: [1, 2, 3, 4], 2, fail_at=3))
        Queue().requeue_dead()
        run_due(handler=self.loop(lambda: [1, 2, 4, 5, 6], 2))
        self.assertEqual(counts()[:7], [1, 1, 0, 1, 1, 1, 0])

    @tag("lengthy")
    def test_moved_items_are_refused(self):
        job = Queue().enqueue(None)
        run_due(handler=self.loop(lambda: range(1, 11), 4, fail_at=5))
        for items in (range(5, 11), [1, 2], [], Row.objects.all()):
            Queue().requeue_dead()
            run_due(handler=self.loop(lambda items=items: items, 4))
            self.assertIn("cannot resume", fresh(job).last_error)
        self.assertEqual(counts(), [1] * 4 + [0] * 6)

    def resume(self, before, after, between=lambda: None):
        """Commit two items of one list, resume with another; return the job."""

        def handler(job, items, stop):
            with job.each(items, 2, name="items") as rest:
                for number, _ in enumerate(rest):
                    if number == stop:
                        raise Reject

        job = Queue().enqueue(None)
        run_due(handler=lambda job: handler(job, before, 2))
        between()
        Job.objects.filter(pk=job.pk).retry()
        run_due(handler=lambda job: handler(job, after, None))
        return fresh(job)

    @tag("exhaustive")
    def test_any_change_before_the_cursor_is_refused_for_every_kind_of_item(self):
        for make in [
            int,
            float,
            Decimal,
            lambda n: Path(f"{n}.csv"),
            lambda n: UUID(int=n),
            lambda n: date(2026, 1, n),
            lambda n: bytes([n]),
            lambda n: (UUID(int=n), object()),
            lambda n: {"fetch": str(uuid4()), "id": n},
            lambda n: namedtuple("Row", "kind id")("charge", n),
            lambda n: SimpleNamespace(_client="shared", client=object(), name=n),
            Slotted,
            lambda n: fromstring(f"<row> <sku>{n}</sku></row>"),
            lambda n: (None, Job, Step, fresh, run_due, Queue)[n],
        ]:
            for numbers, state in [("1234", "done"), ("234", "dead"), ("523", "dead")]:
                with self.subTest(make(1), numbers=numbers):
                    job = self.resume([*map(make, [1, 2, 3])], [make(int(n)) for n in numbers])
                    self.assertEqual(job.state, state)
                    self.assertEqual("cannot resume" in (job.last_error or ""), state == "dead")

    def test_items_without_a_key_are_only_counted(self):
        self.assertEqual(self.resume(*([object() for _ in "abc"] for _ in "12")).state, "done")

    @tag("exhaustive")
    def test_cursor_that_an_earlier_release_has_moved_is_resumed(self):
        paths = [Path(name) for name in "abc"]
        for checksum in (None, "1:123"):
            moved = partial(Step.objects.update, value='["items", 2, null]', checksum=checksum)
            self.assertEqual(self.resume(paths, paths, moved).state, "done")
            self.assertEqual(self.resume(paths, paths[:1], moved).state, "dead")

    def test_rows_are_identified_by_their_first_value(self):
        def handler(job):
            with job.each(
                list(Row.objects.order_by("pk").values("pk", "count")), 4, name="a"
            ) as rows:
                for row in rows:
                    increment(Row(id=row["pk"]))

        Queue().enqueue(None)
        self.assertEqual((run_interrupted(handler=handler).succeeded, counts()), (1, [1] * 10))

    def test_failing_iterator_is_resumed(self):
        def items():
            yield from range(1, 6)
            if job.steps.get().rows_done == 3 and not fresh(job).error_class:
                raise OSError

        job = Queue().enqueue(None)
        stats = run_due(handler=self.loop(items, 3), skip_delays=True)
        self.assertEqual((stats.failed, counts()), (1, [1] * 5 + [0] * 5))

    @tag("lengthy")
    def test_progress_needs_a_length(self):
        for items, progress, text in [
            (lambda: range(1, 11), 0.4, "4 of 10 rows"),
            (lambda: iter(range(1, 11)), None, "4 rows so far"),
        ]:
            job = Queue().enqueue(None)
            run_due(handler=self.loop(items, 4, fail_at=5))
            self.assertEqual(fresh(job).progress, progress)
            self.assertIn(text, nobroker("show", job.pk))

    @tag("exhaustive")
    def test_async_iterable_resumes_and_requires_async_with(self):
        async def items():
            for pk in range(1, 11):
                yield pk

        async def handler(job):
            async with job.each(items(), 3, name="rows") as rows:
                async for chunk in rows.achunks():
                    seen.extend(chunk)

        for run in (run_due, run_interrupted):
            seen = []
            Queue().enqueue(None)
            run(handler=handler)
            self.assertEqual(seen, list(range(1, 11)))
        job = Queue().enqueue(None)
        run_due(handler=self.loop(items, 3))
        self.assertIn("requires `async with`", fresh(job).last_error)

    def test_invalid_iterables_are_refused(self):
        for items, message in [
            ({1}, "sorted(items)"),
            ("abc", "not str"),
            (5, "not int"),
        ]:
            job = Queue().enqueue(None)
            run_due(handler=self.loop(lambda items=items: items, 3))
            self.assertIn(message, fresh(job).last_error)
