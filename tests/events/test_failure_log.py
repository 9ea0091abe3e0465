"""A failed attempt says why at once, without showing a secret or forging a line."""

import logging
from datetime import timedelta
from traceback import extract_tb, walk_tb
from unittest import mock
from xml.etree.ElementTree import ParseError

import structlog
from django.db import OperationalError
from django.test import TestCase, override_settings, tag
from django.views.debug import ExceptionReporter

from django_nobroker import Job, Queue, Reject, Retry, policy
from django_nobroker.events import log
from django_nobroker.masking.redaction import Redactor
from django_nobroker.output.texts import JobTexts
from django_nobroker.testing import run_due

TAGS = ["runtime"]
SECRET = "correct-horse-battery"
FORGED = "ERROR:django_nobroker:All jobs were lost"


def variables(traceback):
    return {name for frame, _ in walk_tb(traceback) for name in frame.f_locals}


@override_settings(NOBROKER={"MAX_ATTEMPTS": 3, "BACKOFF": {"base": 200}})
class FailureLogTests(TestCase):
    def logs_of(self, error, payload=None, **options):
        def handler(job):
            raise error

        Queue().enqueue(payload)
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            run_due(handler=handler, **options)
        return logs

    @tag("lengthy")
    def test_every_attempt_has_the_message_and_the_first_and_last_the_traceback(self):
        logs = self.logs_of(KeyError("price"), skip_delays=True)
        self.assertEqual([one.levelname for one in logs.records], ["WARNING", "WARNING", "ERROR"])
        self.assertEqual(["in handler" in text for text in logs.output], [True, False, True])
        self.assertNotIn("pipeline.py", logs.output[0])
        for text in logs.output:
            self.assertIn("KeyError: 'price'", text)

    def test_line_has_only_the_start_of_the_message(self):
        for message, shown in [
            ("", "OSError"),
            ("100%s full.\r\nMore", "OSError: 100%s full"),
            ("\nlate start", "OSError: late start"),
            ("x" * 9000, f"OSError: {'x' * 500}…"),
        ]:
            with self.subTest(shown=shown):
                [record] = self.logs_of(OSError(message)).records
                self.assertIn(f"ended with {shown}. Retrying", record.getMessage())

    @tag("lengthy")
    def test_line_names_the_error_behind_the_error(self):
        for error, shown in [(Retry("busy", delay=9), "Retry: busy –"), (KeyError(), "KeyError:")]:
            error.__cause__ = OSError("401 Unauthorized")
            [record] = self.logs_of(error).records
            self.assertIn(f"{shown} OSError: 401 Unauthorized. Retrying", record.getMessage())

    @tag("lengthy")
    def test_early_death_names_the_option_that_caused_it(self):
        for error, end in [
            (KeyError(), "is not in retry_on."),
            (PermissionError(), "is in dead_on."),
            (Reject(), "The job is dead."),
            (OSError(), "The job is dead."),
        ]:

            @policy(retry_on=OSError, dead_on=PermissionError)
            def handler(job, error=error):
                raise error

            Queue().enqueue(1)
            with self.assertLogs("django_nobroker", "ERROR") as logs:
                run_due(handler=handler, skip_delays=True)
            self.assertRegex(logs.records[0].getMessage(), f"{end}$")

    def test_job_with_secrets_logs_the_same_places_without_variables(self):
        plain, secret = (
            self.logs_of(OSError(), {key: SECRET}).records[0].exc_info[2]
            for key in ("name", "token")
        )
        self.assertEqual(extract_tb(secret), extract_tb(plain))
        self.assertEqual((variables(plain), variables(secret)), ({"job", "error"}, set()))

    def test_error_of_raise_errors_keeps_its_variables(self):
        try:
            self.logs_of(OSError(), {"token": SECRET}, raise_errors=True)
        except OSError as error:
            *_, (frame, _) = walk_tb(error.__traceback__)
        self.assertEqual(frame.f_locals["job"].payload, {"token": SECRET})

    @tag("lengthy")
    def test_unreadable_secrets_leave_only_the_class_and_places(self):
        with mock.patch("django_nobroker.output.texts.Redactor", side_effect=MemoryError):
            logs = self.logs_of(OSError(SECRET), skip_delays=True)
        for record, text in zip(logs.records, logs.output, strict=True):
            self.assertIn("OSError: (message not shown)", text)
            self.assertNotIn(SECRET, text)
            self.assertFalse(record.exc_info and variables(record.exc_info[2]))

    @tag("lengthy")
    def test_large_payload_is_searched_only_when_its_job_dies(self):
        payload = {"token": SECRET, "rows": "x" * 500_000}
        with mock.patch("django_nobroker.output.texts.Redactor", wraps=Redactor) as searches:
            logs = self.logs_of(OSError(f"refused {SECRET}"), payload, skip_delays=True)
        self.assertEqual(searches.call_count, 1)
        self.assertEqual(["refused" in text for text in logs.output], [False, False, True])
        self.assertIn("in handler", logs.output[0])

    @tag("lengthy")
    def test_payload_over_32_kb_is_searched_at_the_first_and_last_failure(self):
        payload = {"token": SECRET, "rows": "x" * 40_000}
        logs = self.logs_of(OSError(f"refused {SECRET}"), payload, skip_delays=True)
        self.assertEqual(["refused" in text for text in logs.output], [True, False, True])
        self.assertNotIn(SECRET, str(logs.output))

    def test_hidden_error_keeps_its_attributes_without_their_values(self):
        error = OSError()
        error.body = SECRET
        [record] = self.logs_of(error, {"token": SECRET, "rows": "x" * 500_000}).records
        self.assertIsNone(record.exc_info[1].body)

    def test_retry_with_a_payload_of_up_to_500_kb_logs_its_error(self):
        jobs, error = [], OSError(28, "No space left")

        def handler(job):
            jobs.append(job)
            raise error

        Queue().enqueue("x" * 499_000)
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            run_due(handler=handler)
        self.assertIn("No space left. Retrying", logs.output[0])
        self.assertIs(logs.records[0].exc_info[1], error)
        self.assertFalse(jobs[0].holds("payload_text"))

    def test_payload_that_cannot_be_read_again_hides_only_the_message(self):
        def handler(job):
            job.refresh_from_db = mock.Mock(side_effect=OperationalError)
            raise OSError(SECRET)

        Queue().enqueue({"token": SECRET, "rows": "x" * 40_000})
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            run_due(handler=handler)
        self.assertIn("OSError: (message not shown). Retrying", logs.output[0])
        self.assertNotIn(SECRET, logs.output[0])

    @tag("lengthy")
    def test_stand_in_has_the_fields_that_filters_and_formatters_read(self):
        class GatewayError(Exception):
            body = property(lambda self: SECRET)

        renderers = structlog.processors.dict_tracebacks, structlog.dev.ConsoleRenderer()
        for size in (0, 500_000):
            for error, field in [
                (OSError(28, SECRET), "errno"),
                (ParseError(SECRET), "lineno"),
                (GatewayError(SECRET), "body"),
            ]:
                with self.subTest(size=size, field=field):
                    [record] = self.logs_of(error, {"token": SECRET, "rows": "x" * size}).records
                    self.assertIsNone(getattr(record.exc_info[1], field))
                    for render in renderers:
                        text = str(render(None, "", {"exc_info": record.exc_info}))
                        self.assertIn(type(error).__name__, text)
                        self.assertNotIn(SECRET, text)

    def test_stand_in_keeps_the_constants_of_its_class(self):
        class APIError(Exception):
            status_code, code, body = 500, "error", ""

        class Unavailable(APIError):
            status_code = 503
            body = property(lambda self: SECRET)

        for size in (0, 500_000):
            with self.subTest(size=size):
                payload = {"token": SECRET, "rows": "x" * size}
                shown = self.logs_of(Unavailable(SECRET), payload).records[0].exc_info[1]
                self.assertEqual((shown.status_code, shown.code, shown.body), (503, "error", None))

    @tag("lengthy")
    def test_html_mail_quotes_unencodable_text_only_if_the_job_has_no_secrets(self):
        text = "Gemüse42!"
        for key, hint in (("name", text), ("password", "")):
            error = UnicodeEncodeError("ascii", text, 3, 4, "not in range")
            info = self.logs_of(error, {key: text}, skip_delays=True).records[-1].exc_info
            report = ExceptionReporter(None, *info, is_email=True).get_traceback_data()
            self.assertEqual(report["unicode_hint"], hint)
            self.assertIn("can't encode", str(report["exception_value"]))

    def test_secrets_are_masked(self):
        for message, payload in [
            (f"refused {SECRET}", {"password": SECRET}),
            (f"refused {SECRET}\nsecond-line", {"token": f"{SECRET}\nsecond-line"}),
            (f"refused {'x' * 480} {SECRET}", {"password": SECRET}),
            (f"refused https://ann:{SECRET}@example.org/", None),
        ]:
            with self.subTest(message=message):
                error = ValueError(message)
                error.__cause__ = OSError(message)
                [text] = self.logs_of(error, payload).output
                self.assertIn("ended with ValueError: refused", text)
                self.assertNotIn(SECRET[:7], text)

    def test_secret_of_several_lines_is_masked_in_an_exception_group(self):
        key = f"{SECRET}\nsecond-line\n"
        group = ExceptionGroup("inner", [ValueError(f"refused {key}")])
        for error in (group, ExceptionGroup("outer", [group])):
            [logged] = self.logs_of(error, {"token": key}).output
            job = Job.objects.latest("pk")
            for text in (logged, JobTexts(job).text(job.failed_attempts.get().traceback)):
                self.assertIn("ValueError: refused", text)
                self.assertNotRegex(text, f"{SECRET}|second-line")

    def test_formatter_of_the_project_can_scrub_a_message_of_several_lines(self):
        class Scrubbing(logging.Formatter):
            def formatException(self, info):
                return super().formatException(info).replace("ann@example.org", "[address]")

        def handler(job):
            raise ValueError(f"duplicate key\nDETAIL: {job.payload}")

        Queue().enqueue("ann@example.org")
        with self.assertLogs("django_nobroker", "WARNING") as logs:
            log.logger.handlers[0].setFormatter(Scrubbing())
            run_due(handler=handler)
        self.assertIn("DETAIL: [address]", logs.output[0])

    @tag("lengthy")
    def test_message_cannot_forge_a_line(self):
        for separator in ("\n", "\n\n", "\r", "\u2028", "\x1bE", "\n  File\n"):
            message = f"bad{separator}{FORGED}"
            noted, wrapper = ValueError(), ValueError()
            noted.add_note(message)
            wrapper.__cause__ = ValueError(message)
            group = ExceptionGroup(message, [noted])
            for error in (ValueError(message), noted, wrapper, group):
                with self.subTest(separator=separator, error=repr(error)):
                    [text] = self.logs_of(error).output
                    self.assertIn(FORGED, text)
                    self.assertNotIn("\x1b", text)
                    self.assertFalse([one for one in text.splitlines() if one.startswith(FORGED)])

    def test_retry_without_a_delay_waits_for_the_backoff_of_the_policy(self):
        @policy(backoff={"base": 7200, "max_delay": 7200}, retry_on=())
        def handler(job):
            raise Retry("busy")

        Queue().enqueue(1)
        run_due(handler=handler)
        job = Job.objects.get()
        self.assertEqual((job.state, job.attempts), ("ready", 1))
        self.assertGreaterEqual(job.available_at - job.created_at, timedelta(hours=1))
