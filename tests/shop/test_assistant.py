"""The recipes of the guide to slow APIs. The mock counts the requests."""

import os
import re
import signal
import tempfile
import textwrap
import threading
import time
import urllib.request
from collections import Counter
from datetime import timedelta
from functools import partial
from io import StringIO
from unittest import mock, skipUnless

from django.core.cache import cache
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection
from django.test import SimpleTestCase, TransactionTestCase, tag
from django.urls import reverse
from django.utils import timezone

from django_nobroker import Job, Queue, Rate
from django_nobroker.testing import run_due
from testproject.demo.language_model import ADVICE, usage
from testproject.shop.models import Answer, Budget
from tests.docs.pages import page
from tests.docs.play import QUOTED
from tests.shop.assistant import endless_words, open_assistant
from tests.support import DEADLINE
from tests.support.processes import ROOT, alone, finish, spawn
from tests.support.work import Background, Quiet, eventually, run, work, worker

FRENCH = "Translate into French: Hello"
GERMAN = "Translate into German: Hello"
SPANISH = "Translate into Spanish: Hello"
NOON = timezone.now().replace(hour=12, minute=0, second=0, microsecond=0)


class AssistantTestCase(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        open_assistant(self)
        # The budget's waits are noted, and take no time.
        self.sleep = mock.AsyncMock()
        self.enterContext(mock.patch.object(self.limits, "asyncio", mock.Mock(sleep=self.sleep)))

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
    def test_outage_of_the_cache_and_the_budget_loses_no_answer(self):
        in_flight = threading.Barrier(3, timeout=DEADLINE)
        charge = self.limits.charge
        delete = cache.adelete
        is_down = threading.Event()

        async def unless_down(function, *args):
            if is_down.is_set():
                raise OperationalError("The server is restarting.")
            return await function(*args)

        def reply(prompt):
            in_flight.wait()
            is_down.set()
            return "Hi"

        self.model.reply = reply
        self.enterContext(mock.patch.object(self.limits, "charge", partial(unless_down, charge)))
        broken = mock.Mock(adelete=partial(unless_down, delete))
        self.enterContext(mock.patch.object(self.limits, "cache", broken))
        self.translate()
        run_due(raise_errors=True)
        self.assertEqual(Job.objects.get().state, "done")

    @tag("exhaustive")
    def test_chat_is_paid_once_although_its_saves_fail(self):
        answer = self.ask()
        with mock.patch.object(Answer, "asave", side_effect=OperationalError):
            run_due()
        run_due(skip_delays=True)
        self.assertEqual(self.poll(answer)["text"], f"{ADVICE} ")
        self.assertEqual(self.model.prompts, ["Why?"])

    @tag("exhaustive")
    def test_worker_that_stops_during_a_wait_begins_no_call(self):
        stopping = worker(concurrency=2, burst=False)
        self.sleep.side_effect = lambda seconds: stopping.stop()
        self.translate()
        run(stopping)
        self.assertEqual(self.model.prompts, [])
        self.assertEqual(Job.objects.values_list("state", "attempts").get(), ("ready", 0))


@tag("exhaustive", "any-database")
class BudgetTests(AssistantTestCase):
    """The budget's clock stands still. A translation reserves 507 tokens, and uses 100."""

    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.multiple(self.limits, TOKENS_PER_MINUTE=2, TOKENS_PER_KEY=1))
        self.enterContext(mock.patch.object(self.limits, "timezone", mock.Mock(now=lambda: NOON)))
        for key in ("all", "bulk:1", "bulk:2", "chat:1"):
            Budget.objects.create(key=key, free_at=NOON)
        self.enterContext(mock.patch.object(self.tasks, "LANGUAGES", ["French"]))
        self.model.reply = lambda prompt: "word" * 93
        self.answer = Answer.objects.create(question="Why?", text="Hello")

    def minutes_waited(self, task, customer):
        self.sleep.reset_mock()
        task.enqueue(str(self.answer.pk), customer)
        run_due(raise_errors=True)
        return [call.args[0] / 60 for call in self.sleep.await_args_list]

    def test_call_waits_for_its_customers_budget_and_for_the_shared_one(self):
        waits = [self.minutes_waited(self.tasks.translate_answer, number) for number in (1, 2)]
        self.assertEqual(waits, [[0, 0], [0, 507 / 2]])
        self.assertEqual(self.minutes_waited(self.tasks.translate_answer, 1)[0], 507)

    def test_next_call_returns_the_unused_tokens(self):
        for _ in range(3):
            waits = self.minutes_waited(self.tasks.translate_answer, 1)
        # The first call has used 100 tokens, and the second still counts with its estimate.
        self.assertEqual(waits, [100 + 507, (100 + 507) / 2])

    def test_chat_is_charged_but_does_not_wait_for_bulk_work(self):
        self.minutes_waited(self.tasks.translate_answer, 1)
        self.assertEqual(self.minutes_waited(self.tasks.write_answer, 1), [0])
        self.assertEqual(Budget.objects.get(key="all").free_at, NOON + timedelta(minutes=601 / 2))
        used = usage("Why?", f"{ADVICE} ")["total_tokens"]
        self.assertEqual(self.limits.unused["all"], 501 - used)


@tag("exhaustive", "any-database")
class LimitTests(AssistantTestCase):
    def test_429_pauses_the_other_jobs(self):
        self.model.refusal = lambda prompt: (429, "rate_limit_exceeded")
        self.ask("First")
        run_due()
        self.ask("Second")
        run_due()
        self.assertEqual(self.model.prompts, ["First"])
        self.assertEqual(set(Job.objects.values_list("attempts", flat=True)), {0})
        del self.model.refusal
        run_due(skip_delays=True)
        self.assertEqual(Counter(self.model.prompts), {"First": 2, "Second": 1})

    def test_endless_429_becomes_a_failure_that_the_health_check_notices(self):
        self.model.refusal = lambda prompt: (429, "insufficient_quota")
        for number in range(3):
            self.ask(f"Question {number}")
        run_due()
        cache.set("llm-429", cache.get("llm-429") - 601)
        run_due(skip_delays=True)
        with self.assertRaises(CommandError):
            call_command("nobroker", "health", "--strict", stdout=(output := StringIO()))
        self.assertIn("write_answer", output.getvalue())

    def test_429_costs_no_attempt_however_often_a_job_has_snoozed(self):
        refusals = [(429, "rate_limit_exceeded")] * 8
        self.model.refusal = lambda prompt: refusals.pop() if refusals else None
        self.ask()
        run_due(skip_delays=True, raise_errors=True)
        self.assertEqual((len(self.model.prompts), Job.objects.get().state), (9, "done"))

    def test_429_after_a_long_outage_is_a_failure_until_a_call_succeeds(self):
        cache.set("llm-429", time.time() - 601)
        self.model.refusal = lambda prompt: None if prompt == "Second" else (429, "rate_limit")
        for question in ("First", "Second", "Third"):
            self.ask(question)
            work(max_jobs=1)
            Job.objects.filter(state="ready").cancel()
        snoozes = Job.objects.order_by("pk").values_list("snoozes", flat=True)
        self.assertEqual(list(snoozes), [0, 0, 1])
        self.assertEqual(self.model.prompts, ["First", "Second", "Third"])

    def test_chat_starts_when_bulk_jobs_have_spent_their_rate(self):
        hour = 3600
        api = Rate(3, per=hour, key=self.limits.API_RATE.key)
        bulk = Rate(2, per=hour, key=self.limits.BULK_RATE.key)
        self.assertLess(self.limits.BULK_RATE.count, self.limits.API_RATE.count)
        answer = Answer.objects.create(text="Hello")
        for _ in range(4):
            self.tasks.translate_answer.using(rate=[api, bulk]).enqueue(str(answer.pk), 1)
        run_due()
        chat = Answer.objects.create(question="Why?")
        self.tasks.write_answer.using(rate=api).enqueue(str(chat.pk), 1)
        run_due()
        self.assertEqual(Counter(self.model.prompts), {FRENCH: 2, GERMAN: 2, SPANISH: 2, "Why?": 1})


@tag("exhaustive", "locks")
class ConcurrencyTests(AssistantTestCase):
    def test_concurrent_calls_get_turns_of_their_own(self):
        self.enterContext(mock.patch.object(self.limits, "timezone", mock.Mock(now=lambda: NOON)))
        Budget.objects.create(key="requests", free_at=NOON)
        waits = []

        async def request(job):
            waits.append(await self.limits.charge("requests", 1, 60))

        Queue().enqueue_many(range(10))
        work(request, concurrency=5)
        self.assertEqual(sorted(waits), list(range(10)))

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
    def test_guide_quotes_the_assistant(self):
        files = (ROOT / "testproject/shop/assistant").glob("*.py")
        source = "".join(file.read_text("utf-8") for file in files)
        for block in page("docs/how-to/slow-apis.md").of("python"):
            self.assertIn(QUOTED, block.marks)
            forms = (block.text, textwrap.indent(block.text, "    "))
            self.assertTrue(any(form in source for form in forms), block.text)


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
