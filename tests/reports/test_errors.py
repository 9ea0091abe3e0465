"""The error behind an error, read from real tracebacks and from damaged ones."""

import asyncio
import json
import pickle
from concurrent.futures.process import _ExceptionWithTraceback
from functools import partial
from io import StringIO

from django.core.management import call_command
from django.forms import Form
from django.template import Context, Engine
from django.test import TestCase, tag

from django_nobroker.models import Attempt, Job
from django_nobroker.output.texts import JobTexts
from django_nobroker.reports.errors import causes
from django_nobroker.reports.errors.last_error import LastError
from django_nobroker.reports.jobs import summaries
from django_nobroker.values.failures import MAX_TRACEBACK
from tests.support.failures import bury, call_api, in_task_group, wrapped


def read(job):
    return summaries.read_masked("default", [job.pk], lambda _, error: error, None)[job.pk]


def counts():
    found = causes.by_group(Job.objects.using("default").dead())
    return {cause.text: len(cause.ids) for group in found.values() for cause in group}


def without_from(reason):
    try:
        call_api(reason)
    except OSError:
        raise RuntimeError("Could not sync")  # noqa: B904


def after_cache_miss(reason):
    try:
        return {}["cached"]
    except KeyError:
        return call_api(reason)


def quoting(reason):
    try:
        call_api(reason)
    except OSError as error:
        raise RuntimeError(f"Could not sync: {error}") from error


def check(total):
    assert total > 0
    assert total < 9


def while_handling(reason, total):
    try:
        call_api(reason)
    except OSError:
        check(total)


def render(function, base=object, source="{{ order.total }}"):
    order = type("Order", (base,), {"total": property(lambda self: function("down"))})()
    Engine().from_string(source).render(Context({"order": order}))


def in_pool(reason, inner=wrapped):
    """Send an error as a process pool does. A parallel test cannot start a real one."""
    try:
        inner(reason)
    except Exception as error:
        sent = pickle.dumps(_ExceptionWithTraceback(error, error.__traceback__))
    raise pickle.loads(sent)


class MaskingTests(TestCase):
    def test_class_name_does_not_unmask_a_wrapped_message(self):
        class AuthorizationError(Exception):
            pass

        def refuse(reason):
            raise AuthorizationError(reason)

        secret = "Zq8xK2mP9vL4nR7tW1yB5cD3"
        for start in ("key=", "api_key=", "password: ", "Authorization: Basic "):
            with self.subTest(start):
                [line] = read(bury(partial(wrapped, inner=refuse), start + secret)).details
                self.assertIn("AuthorizationError", line)
                self.assertNotIn(secret, line)


@tag("exhaustive")
class CutTests(TestCase):
    def test_wrapped_error_is_read_from_either_part(self):
        def long(reason):
            try:
                call_api(reason)
            except OSError as error:
                raise ValueError("page\n" * 9000) from error

        for function in (long, partial(wrapped, inner=long), partial(in_task_group, inner=long)):
            self.assertIn("OSError: down", read(bury(function, "down")).details)
        group = bury(in_task_group, "first", "page\n" * 9000, "last")
        self.assertLess({"OSError: first", "OSError: last"}, set(read(group).details))

    def test_secret_is_masked_wherever_the_cut_is(self):
        secret = "QQQ1 QQQ2\nQQQ3: QQQ4\nQQQ5"
        for function in (wrapped, partial(in_task_group, inner=wrapped)):
            for reason in (secret, "at https://ann:QQQQQQQQ@example.com/"):
                job = bury(function, reason, payload={"password": secret})
                whole, texts = Attempt.objects.get(job=job).traceback, JobTexts(job)
                for at in range(whole.index("QQQ") - 150, whole.rindex("QQQ") + 9):
                    for length in (1, 100):
                        text = f"{whole[:at]}\n… 1 characters cut …\n{whole[at + length :]}"
                        error = LastError(job.error_class, job.last_error, text, texts)
                        self.assertNotIn("QQQ", f"{error.details} {error.frame}", text)


class DetailTests(TestCase):
    @tag("lengthy")
    def test_wrapped_error_and_its_line_are_found(self):
        for name, function in {
            "from": wrapped,
            "without from": without_from,
            "twice": partial(wrapped, inner=wrapped),
            "pool": in_pool,
            "pool in group": partial(in_task_group, inner=in_pool),
            "group in pool": partial(in_pool, inner=partial(in_task_group, inner=wrapped)),
            "group": in_task_group,
            "group in group": partial(in_task_group, inner=self.grouped),
            "chain in group": partial(in_task_group, inner=wrapped),
            "group in chain": partial(wrapped, inner=in_task_group),
        }.items():
            with self.subTest(name):
                error = read(bury(function, "invalid\ntotal\nmore"))
                self.assertEqual(error.details[-2:], ["OSError: invalid", "total"])
                self.assertEqual(error.frame[2:], ("call_api", "raise OSError(reason)"))

    def grouped(self, reason):
        try:
            call_api(reason)
        except OSError as error:
            raise ExceptionGroup("inner", [error]) from error

    def test_quoted_or_unrelated_error_adds_nothing(self):
        for function in (call_api, quoting, after_cache_miss):
            with self.subTest(function.__name__):
                self.assertEqual(read(bury(function, "down")).details, [])

    def test_handled_error_counts_beside_the_line_that_failed(self):
        error = read(bury(while_handling, "down", 0))
        self.assertEqual(error.details, ["assert total > 0", "OSError: down"])
        self.assertEqual(error.frame.function, "check")

    def test_errors_of_a_templates_lookup_are_ignored(self):
        for base in (object, list, dict, Form):
            with self.subTest(base.__name__):
                self.assertEqual(read(bury(render, call_api, base)).details, [])
                self.assertEqual(read(bury(render, wrapped, base)).details, ["OSError: down"])
        missing = bury(render, call_api, object, "{{ 1|add:order.missing }}")
        self.assertEqual(read(missing).details, [])

    def test_error_that_is_handled_around_a_template_counts(self):
        def apologize():
            try:
                call_api("unpaid")
            except OSError:
                render(call_api)

        self.assertEqual(read(bury(apologize)).details, ["OSError: unpaid"])

    def test_failing_line_is_the_projects_own(self):
        frame = read(bury(lambda: json.loads("{"))).frame
        self.assertRegex(frame.place, r"^reports/test_errors.py:\d+$")

    def test_timeout_is_explained_by_its_line_instead_of_the_cancellation(self):
        async def wait():
            async with asyncio.timeout(0):
                await asyncio.Event().wait()

        self.assertEqual(
            read(bury(asyncio.run, wait())).details, ["async with asyncio.timeout(0):"]
        )

    def test_unusable_traceback_leaves_the_message(self):
        job = bury(wrapped, "down")
        whole = Attempt.objects.get().traceback
        for name, text in {
            "missing": None,
            "cut at the end": whole.rpartition("RuntimeError:")[0],
            "huge": whole + "x" * MAX_TRACEBACK,
            "foreign": "java.io.IOException: no\n\tat A.b(A.java:1)\nCaused by: java.B: down",
            "of another error": whole.replace("RuntimeError", "KeyError"),
        }.items():
            with self.subTest(name):
                Attempt.objects.update(traceback=text)
                self.assertEqual(counts(), {"Could not sync": 1})
                self.assertIsNone(read(job).frame)

    def test_traceback_of_an_earlier_error_is_ignored(self):
        job = bury(wrapped, "down")
        Job.objects.update(last_error="RuntimeError: expired")
        self.assertEqual(read(job).details, [])

    def test_last_attempt_counts(self):
        job = bury(wrapped, "down")
        Attempt.objects.filter(job=bury(wrapped, "unpaid")).update(job=job, fence=3)
        self.assertEqual(read(job).details, ["OSError: unpaid"])


class CauseTests(TestCase):
    def dlq(self, *args):
        output = StringIO()
        call_command("nobroker", "dlq", *args, stdout=output, stderr=StringIO())
        return output.getvalue()

    def test_number_and_order_of_members_do_not_matter_but_their_kinds_do(self):
        for statuses in ([503], [503, 503], [503] * 12, [503, 402], [402, 503], [402]):
            order = 100 * Job.objects.count()
            bury(in_task_group, *(f"{one} for /o/{n}" for n, one in enumerate(statuses, order)))
        self.assertEqual(list(counts().values()), [3, 2, 1])

    def test_errors_without_a_message_are_told_apart_by_their_code(self):
        for total in (0, 0, 9):
            bury(check, total)
        self.assertEqual(counts(), {"assert total > 0": 2, "assert total < 9": 1})

    def test_neither_cause_nor_search_depends_on_a_secret(self):
        for secret in ("swordfish", "barracuda", "first line\nsecond line"):
            bury(in_task_group, f"{secret} was refused", payload={"password": secret})
        expected = "unhandled errors in a TaskGroup – OSError: ●●●●●● was refused"
        self.assertEqual(counts(), {expected: 3})
        self.assertEqual(json.loads(self.dlq("--search", "swordf", "--json")), [])
        self.assertEqual(len(json.loads(self.dlq("--search", "WAS refused", "--json"))), 3)

    @tag("exhaustive", "locks")
    def test_terminal_shows_and_discards_a_wrapped_cause(self):
        down, unpaid = bury(wrapped, "down"), bury(wrapped, "unpaid")
        self.assertIn("OSError: unpaid", self.dlq("--by-error"))
        self.dlq("--discard", "--like", str(unpaid.pk), "--yes")
        for args in ([], ["--by-error"]):
            self.assertIn("OSError: down", self.dlq(*args))
        [row] = json.loads(self.dlq("--json"))
        self.assertEqual(
            (row["id"], row["error_message"], row["error_details"]),
            (down.pk, "Could not sync", ["OSError: down"]),
        )
