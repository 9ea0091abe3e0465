"""Which function runs a job, and what happens while it cannot be found."""

import functools
import importlib
import shutil
import sys
import tempfile
from pathlib import Path

from django.test import SimpleTestCase, override_settings

from django_nobroker import policy
from django_nobroker.exceptions import HandlerNotFound
from django_nobroker.worker.jobs.handlers import Handlers
from django_nobroker.worker.jobs.task_handlers import Handler
from tests.support.work import Quiet

TAGS = ["runtime"]


def plain(job): ...


async def asynchronous(job): ...


class Callable:
    def __call__(self, job): ...


class AsyncCallable:
    async def __call__(self, job): ...

    async def method(self, job): ...


def settings_for(**handlers):
    return override_settings(
        NOBROKER={"QUEUES": {name: {"HANDLER": path} for name, path in handlers.items()}}
    )


class HandlerTests(SimpleTestCase):
    def test_handler_detects_async_callables(self):
        for function, is_async in (
            (plain, False),
            (asynchronous, True),
            (functools.partial(plain), False),
            (functools.partial(asynchronous), True),
            (Callable(), False),
            (AsyncCallable(), True),
            (AsyncCallable().method, True),
            (print, False),
        ):
            with self.subTest(function=repr(function)[:40]):
                self.assertIs(Handler.of(function).is_async, is_async)

    def test_handler_resolves_dotted_and_colon_paths(self):
        for path in (
            "tests.worker.jobs.test_handlers.plain",
            "tests.worker.jobs.test_handlers:plain",
        ):
            with self.subTest(path=path):
                found = Handler.of(path)
                self.assertIs(found.function, plain)
                self.assertEqual(found.name, path)

    def test_handler_path_can_name_a_method(self):
        found = Handler.of("tests.worker.jobs.test_handlers:AsyncCallable.method")
        self.assertIs(found.function, AsyncCallable.method)

    def test_handler_has_a_readable_name(self):
        self.assertEqual(Handler.of(plain).name, "tests.worker.jobs.test_handlers.plain")
        self.assertIn("partial", Handler.of(functools.partial(plain)).name)
        self.assertIn("Callable", Handler.of(Callable()).name)

    def test_handler_carries_its_policy(self):
        handler = Handler.of(policy(dead_on=KeyError)(lambda job: None))
        self.assertFalse(handler.policy.retries(KeyError()))

    def test_invalid_path_raises_handler_not_found(self):
        for path in (
            "",
            ".",
            "..",
            ":",
            "plain",
            "tests.",
            ".plain",
            "tests.worker.jobs.test_handlers",
            "tests.worker.jobs.test_handlers.nosuch",
            "tests.worker.jobs.test_handlers:Callable.nosuch",
            "nosuch.module.function",
            "tests.nosuch.function",
        ):
            with self.subTest(path=path), self.assertRaises(HandlerNotFound):
                Handler.of(path)

    def test_non_callable_raises_handler_not_found(self):
        for value in (5, None, "tests.worker.jobs.test_handlers.__doc__"):
            with self.subTest(value=value), self.assertRaises(HandlerNotFound):
                Handler.of(value)


def of_queue(handlers, queue):
    """Ask as a worker does: it asks again once it has looked."""
    handlers.of_queue(queue)
    handlers.import_missing()
    return handlers.of_queue(queue)


class HandlersTests(Quiet, SimpleTestCase):
    def test_explicit_handler_overrides_the_queue_setting(self):
        with settings_for(a="tests.worker.jobs.test_handlers.asynchronous"):
            self.assertIs(Handlers(plain).of_queue("a").function, plain)
            self.assertIs(of_queue(Handlers(), "a").function, asynchronous)

    def test_handlers_are_imported_only_after_a_lookup(self):
        handlers = Handlers()
        with settings_for(a="tests.worker.jobs.test_handlers.asynchronous"):
            self.assertIsNone(handlers.of_queue("a"))
            self.assertTrue(handlers.import_missing())
            self.assertIsNotNone(handlers.of_queue("a"))
            self.assertFalse(handlers.import_missing())

    def test_failed_handler_import_is_retried(self):
        with tempfile.TemporaryDirectory() as directory:
            sys.path.insert(0, directory)
            self.addCleanup(sys.path.remove, directory)
            self.addCleanup(sys.modules.pop, "nobroker_deploy", None)
            module = Path(directory, "nobroker_deploy.py")
            handlers = Handlers()
            with settings_for(a="nobroker_deploy.handle"):
                with self.assertLogs("django_nobroker", "ERROR") as log:
                    for text in (None, "def handle(:", "raise SystemExit(3)", "1 / 0", "other = 1"):
                        if text is not None:
                            module.write_text(text)
                        self.forget(directory)
                        if "a" in handlers._missing:
                            handlers._missing["a"] = 0.0
                        self.assertIsNone(of_queue(handlers, "a"), text)
                self.assertEqual(len(log.output), 1)
                module.write_text("def handle(job): ...")
                self.forget(directory)
                self.assertIsNone(of_queue(handlers, "a"))
                handlers._missing["a"] = 0.0
                self.assertIsNotNone(of_queue(handlers, "a"))

    def forget(self, directory):
        """Let the next import read the file anew."""
        sys.modules.pop("nobroker_deploy", None)
        shutil.rmtree(Path(directory, "__pycache__"), ignore_errors=True)
        importlib.invalidate_caches()
