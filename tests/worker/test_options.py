"""Invalid worker options are refused before the worker starts."""

import sys
from datetime import timedelta
from unittest import mock

from django.test import SimpleTestCase

from django_nobroker import Queue, QueueError, Worker
from django_nobroker.exceptions import HandlerNotFound
from django_nobroker.worker import WorkerOptions


class OptionsTests(SimpleTestCase):
    def test_default_options_serve_all_queues_with_one_slot(self):
        options = WorkerOptions.checked()
        self.assertIsNone(options.queues)
        self.assertEqual((options.concurrency, options.poll_interval), (1, None))
        self.assertIsNone(options.max_jobs)
        self.assertIsNone(options.idle_timeout)
        self.assertFalse(options.burst)

    def test_several_queues_keep_their_order(self):
        options = WorkerOptions.checked(queues=["b", "a"], exclude=["c"])
        self.assertEqual((options.queues, options.exclude), (("b", "a"), ("c",)))

    def test_prefetch_is_from_0_to_half_a_second(self):
        for value, seconds in ((0, 0.0), (0.5, 0.5), (timedelta(milliseconds=50), 0.05)):
            self.assertEqual(Worker("default", print, prefetch=value).options.prefetch, seconds)
        for value in (0.51, -0.1, float("nan"), float("inf"), True, "fast"):
            with self.subTest(value), self.assertRaisesMessage(QueueError, "from 0 to 0.5"):
                WorkerOptions.checked(prefetch=value)

    def test_empty_queue_list_is_refused(self):
        with self.assertRaisesMessage(QueueError, "at least one queue"):
            WorkerOptions.checked(queues=[])

    def test_invalid_queue_names_are_refused(self):
        for name in ("", "a b", "a,b", "a?", "a[1]*", "!a", "x" * 129, "é", "a\n", None, 5):
            with self.subTest(name=name):
                with self.assertRaises(QueueError):
                    WorkerOptions.checked(queues=[name])
                with self.assertRaises(QueueError):
                    WorkerOptions.checked(exclude=[name])

    def test_star_alone_is_the_same_as_no_queues(self):
        self.assertEqual(WorkerOptions.checked(queues=["*"]), WorkerOptions())

    def test_excluding_all_queues_is_refused(self):
        with self.assertRaisesMessage(QueueError, "exclude: '*' would leave no queue"):
            WorkerOptions.checked(exclude=["*"])

    def test_timedeltas_are_converted_to_seconds(self):
        options = WorkerOptions.checked(
            poll_interval=timedelta(milliseconds=250),
            idle_timeout=timedelta(minutes=2),
            max_time=timedelta(hours=1),
            shutdown_timeout=timedelta(seconds=9),
        )
        self.assertEqual(
            (options.poll_interval, options.idle_timeout, options.max_time),
            (0.25, 120.0, 3600.0),
        )
        self.assertEqual(options.shutdown_timeout, 9.0)

    def test_values_out_of_range_are_refused(self):
        bad = {
            "concurrency": (0, -1, 1.5, True, "2", None, 100_001),
            "shared_connections": (0, -1, 1.5, True, "2", 100_001),
            "poll_interval": (0, -1, float("nan"), float("inf"), "1", True),
            "max_jobs": (0, -1, 2.5, True, "3"),
            "max_time": (-1, float("nan"), "1"),
            "max_memory": (-1, float("inf"), "1", True, timedelta(1)),
            "idle_timeout": (-0.1, float("nan"), "1", timedelta(-1)),
            "shutdown_timeout": (-1, float("nan"), "1"),
        }
        for name, values in bad.items():
            for value in values:
                with (
                    self.subTest(name=name, value=value),
                    self.assertRaisesMessage(QueueError, name),
                ):
                    WorkerOptions.checked(**{name: value})

    def test_zero_durations_are_accepted(self):
        options = WorkerOptions.checked(idle_timeout=0, max_time=0, shutdown_timeout=0)
        self.assertEqual(
            (options.idle_timeout, options.max_time, options.shutdown_timeout), (0.0, 0.0, 0.0)
        )

    def test_max_memory_is_refused_where_it_cannot_be_measured(self):
        with mock.patch.dict(sys.modules, {"resource": None}):
            self.assertIsNone(WorkerOptions.checked().max_memory)
            with self.assertRaisesMessage(QueueError, "max_memory is only supported on Unix"):
                WorkerOptions.checked(max_memory=100)

    def test_unknown_option_raises_type_error(self):
        with self.assertRaises(TypeError):
            WorkerOptions.checked(concurency=2)


class WorkerArgumentsTests(SimpleTestCase):
    def test_worker_accepts_a_queue_or_its_name(self):
        for queue in ("emails", Queue("emails")):
            with self.subTest(queue=str(queue)):
                self.assertEqual(Worker(queue).options.queues, ("emails",))

    def test_invalid_queue_name_is_refused(self):
        with self.assertRaises(QueueError):
            Worker("no name")

    def test_unimportable_handler_is_refused(self):
        for path in (
            "nowhere.at.all",
            "tests.support.work.nothing",
            "tests.support.work",
            "work",
            "",
        ):
            with self.subTest(path=path), self.assertRaises(HandlerNotFound):
                Worker("default", path)

    def test_non_callable_handler_is_refused(self):
        with self.assertRaisesMessage(HandlerNotFound, "not a function"):
            Worker("default", 5)

    def test_options_are_checked(self):
        for options in ({"concurrency": 0}, {"poll_interval": -1}, {"max_jobs": 0}):
            with self.subTest(options=options), self.assertRaises(QueueError):
                Worker("default", print, **options)

    def test_each_worker_has_a_unique_identity(self):
        self.assertNotEqual(Worker("a").identity, Worker("a").identity)
