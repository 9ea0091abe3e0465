"""The shop's assistant, which follows the guide to slow APIs. The mock counts the requests."""

import os
import re
import signal
import tempfile
import threading
import urllib.request
from collections import Counter
from unittest import mock, skipUnless

from django.db import OperationalError, connection
from django.test import SimpleTestCase, TransactionTestCase, tag
from django.urls import reverse

from django_nobroker import Job, Snooze
from django_nobroker.testing import run_due
from testproject.demo.language_model import ADVICE
from testproject.shop.models import Answer
from tests.docs.pages import page
from tests.docs.pasting import blocks_until, definitions, paste
from tests.shop.assistant import endless_words, open_assistant
from tests.support import DEADLINE
from tests.support.processes import ROOT, alone, finish, spawn
from tests.support.work import Background, Quiet, eventually, worker

FRENCH = "Translate into French: Hello"
GERMAN = "Translate into German: Hello"
SPANISH = "Translate into Spanish: Hello"


class AssistantTestCase(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        open_assistant(self)

    def ask(self, question="Why?"):
        self.client.post(reverse("answer-create"), {"question": question})
        return Answer.objects.get(question=question)

    def translate(self):
        answer = Answer.objects.create(text="Hello")
        self.client.post(reverse("answer-translate", args=[answer.pk]))
        return answer

    def poll(self, answer):
        return self.client.get(reverse("answer-poll", args=[answer.pk])).json()


@tag("any-database")
class PaymentTests(AssistantTestCase):
    def test_retry_pays_only_for_the_failed_call(self):
        failures = {GERMAN: (500, "server_error")}
        self.model.refusal = lambda prompt: failures.pop(prompt, None)
        answer = self.translate()
        run_due(skip_delays=True)
        self.assertEqual(Counter(self.model.prompts), {FRENCH: 1, GERMAN: 2, SPANISH: 1})
        self.assertContains(self.client.get(reverse("answer", args=[answer.pk])), GERMAN)

    def test_deleted_answer_is_not_translated(self):
        self.translate().delete()
        run_due(raise_errors=True)
        self.assertEqual((self.model.prompts, Job.objects.get().state), ([], "done"))

    @tag("exhaustive")
    def test_empty_answer_is_not_remembered(self):
        replies = {FRENCH: ""}
        self.model.reply = lambda prompt: replies.pop(prompt, "Hi")
        answer = self.translate()
        run_due(skip_delays=True)
        answer.refresh_from_db()
        self.assertEqual(answer.translations, dict.fromkeys(self.tasks.LANGUAGES, "Hi"))
        self.assertEqual(Counter(self.model.prompts), {FRENCH: 2, GERMAN: 1, SPANISH: 1})

    @tag("exhaustive")
    def test_chat_is_paid_once_although_its_saves_fail(self):
        answer = self.ask()
        with mock.patch.object(self.tasks, "save_text", side_effect=OperationalError):
            run_due()
        run_due(skip_delays=True)
        self.assertEqual(self.poll(answer)["text"], f"{ADVICE} ")
        self.assertEqual(self.model.prompts, ["Why?"])


@tag("exhaustive", "any-database")
class LimitTests(AssistantTestCase):
    def test_429_pauses_the_other_bulk_jobs_but_no_chat(self):
        self.model.refusal = lambda prompt: None if prompt == "Why?" else (429, "tokens")
        self.translate()
        run_due()
        self.translate()
        self.ask()
        run_due()
        self.assertCountEqual(self.model.prompts, [FRENCH, GERMAN, SPANISH, "Why?"])
        del self.model.refusal
        run_due(skip_delays=True, raise_errors=True)
        self.assertEqual(set(Job.objects.values_list("state", "attempts")), {("done", 1)})

    def test_retry_after_zero_still_pauses(self):
        self.model.refusal = lambda prompt: (429, "tokens", "0")
        self.ask()
        with mock.patch.object(self.tasks, "Snooze", return_value=Snooze(3600)) as snooze:
            run_due()
        snooze.assert_called_once_with(1)

    def test_429_costs_no_attempt_however_often_a_job_has_snoozed(self):
        refusals = [(429, "rate_limit_exceeded")] * 8
        self.model.refusal = lambda prompt: refusals.pop() if refusals else None
        self.ask()
        run_due(skip_delays=True, raise_errors=True)
        self.assertEqual((len(self.model.prompts), Job.objects.get().state), (9, "done"))


@tag("exhaustive", "locks")
class ConcurrencyTests(AssistantTestCase):
    def test_more_calls_than_connections_are_in_flight(self):
        count = 20
        in_flight = threading.Barrier(count + 1, timeout=DEADLINE)

        def wait_for_all(prompt):
            in_flight.wait()
            in_flight.wait()

        self.model.refusal = wait_for_all
        for number in range(count):
            self.ask(f"Question {number}")
        with Background(worker(concurrency=count, shared_connections=2, burst=False)):
            in_flight.wait()
            if connection.vendor == "postgresql":
                with connection.cursor() as cursor:
                    cursor.execute(
                        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()"
                    )
                    self.assertLess(cursor.fetchone()[0], count)
            in_flight.wait()
            eventually(lambda: Job.objects.filter(state="done").count() == count)
        self.assertEqual(len(self.model.prompts), count)


@tag("exhaustive", "any-database")
class StreamTests(AssistantTestCase):
    def test_whole_answer_is_saved(self):
        answer = self.ask()
        self.assertEqual(self.poll(answer), {"text": "", "label": "Waiting", "is_busy": True})
        run_due(raise_errors=True)
        self.assertEqual(
            self.poll(answer), {"text": f"{ADVICE} ", "label": "Done", "is_busy": False}
        )
        self.assertEqual(self.model.prompts, ["Why?"])

    def test_answer_grows_until_it_is_stopped(self):
        self.model.words = endless_words
        answer = self.ask()
        with Background(worker(concurrency=2, burst=False)):
            first = eventually(lambda: self.poll(answer)["text"])
            eventually(lambda: len(self.poll(answer)["text"]) > len(first))
            self.client.post(reverse("answer-stop", args=[answer.pk]))
            self.assertTrue(self.model.hung_up.wait(DEADLINE))
            del self.model.words
            following = self.ask("And then?")
            eventually(lambda: self.poll(following)["label"] == "Done")
        self.assertEqual(self.poll(answer)["label"], "Stopped")
        self.assertTrue(self.poll(answer)["text"].startswith(first))
        self.assertEqual(self.model.prompts, ["Why?", "And then?"])


class GuideTests(SimpleTestCase):
    def test_assistant_follows_the_guide(self):
        guide = definitions(paste(blocks_until(page("docs/how-to/slow-apis.md")))["shop.tasks"])
        own = definitions((ROOT / "testproject/shop/assistant/tasks.py").read_text("utf-8"))
        # It stores the translations, where the guide's task returns them.
        del own["translate_answer"]
        self.assertEqual(own, {name: guide.get(name) for name in own})


@alone
@tag("any-database")
@skipUnless(os.name == "posix", "needs signals")
class CommandTests(SimpleTestCase):
    def test_one_command_serves_the_site_with_a_worker_and_the_mock(self):
        env = os.environ | {
            "DJANGO_SETTINGS_MODULE": "testproject.settings",
            "NOBROKER_DEMO_DATABASE": "sqlite",
            "NOBROKER_DEMO_DIR": self.enterContext(tempfile.TemporaryDirectory()),
        }
        process = spawn(ROOT / "testproject/manage.py", "assistant", "--port", "0", env=env)
        try:
            url = re.search(r"http://\S+", process.stdout.readline())[0]
            browser = urllib.request.build_opener(
                urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor()
            )

            def read(url, data=None):
                with browser.open(url, data, timeout=DEADLINE) as response:
                    return response.read().decode()

            token = re.search(r'csrfmiddlewaretoken" value="(\w+)"', read(url))[1]
            html = read(url, f"csrfmiddlewaretoken={token}&question=Why".encode())
            poll = url + re.search(r'data-url="/assistant/(.+?)"', html)[1]
            eventually(lambda: "Keep apples" in read(poll))
            read(poll.replace("/poll/", "/stop/"), f"csrfmiddlewaretoken={token}".encode())
        finally:
            process.send_signal(signal.SIGTERM)
            said = finish(process)
        self.assertNotIn("Traceback", said)
