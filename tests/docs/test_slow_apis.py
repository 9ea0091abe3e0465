"""The guide to slow APIs, as pasted, with the real SDK and a mock that counts what is paid for."""

import math
import threading
import time
from collections import Counter

from django.test import tag

from testproject.demo.language_model import ADVICE, LanguageModel
from tests.shop.assistant import endless_words
from tests.support import DEADLINE

from . import scaled
from .pages import page
from .project import GuideTestCase

MODELS = """
from django.db import models

class Answer(models.Model):
    question = models.TextField()
    text = models.TextField()
"""
START_ANSWER = """
from shop.answers import start_answer
from shop.models import Answer

start_answer(Answer.objects.create(question="Why?"))
"""
STOP_ANSWER = """
from shop.answers import stop_answer
from shop.models import Answer

stop_answer(Answer.objects.latest("pk"))
"""
# Each text has 1,000 or 2,000 tokens. The first of the flood exceeds the limit for a minute.
FLOOD = """
from shop.tasks import chat, translate

translate.enqueue("flood", "oversized " * 20_000)
for number in range({count}):
    translate.enqueue("flood", f"flood {{number}} " + "word" * (1000 if number % 3 else 2000))
for number in range(4):
    translate.enqueue(f"small {{number}}", f"small {{number}} " + "word" * 1000)
    chat.enqueue(f"chat {{number}} " + "word" * 2000)
"""
TRANSLATE = """
from shop.tasks import translate

for number in range(6):
    translate.enqueue(1, number)
"""
NEXT_HOUR = """
from django_nobroker.testing import advance

advance(3600)
"""
TOKENS_PER_MINUTE = 30_000


class Provider(LanguageModel):
    """Refuses a call if it has too few tokens left. They come back gradually, in scaled time."""

    def __init__(self):
        super().__init__(seconds_per_word=0)
        self.paid = []
        self.may_answer = threading.Event()
        self.may_answer.set()
        self._lock = threading.Lock()
        self._full_at = 0

    def refusal(self, prompt):
        seconds = len(prompt) / 4 * 60 / TOKENS_PER_MINUTE
        if seconds > 60:
            return 429, "Request too large", 60
        # However slow the machine is, one call is refused again and again.
        if "German: flood 1 " in prompt and self.prompts.count(prompt) <= 4:
            return 429, "tokens", 1
        with self._lock:
            full_at = max(self._full_at, scaled.now()) + seconds
            wait = full_at - scaled.now() - 60
            if wait > 0:
                return 429, "tokens", math.ceil(wait)
            self._full_at = full_at
        return None

    def reply(self, prompt):
        self.paid.append(prompt)
        self.may_answer.wait(DEADLINE)
        time.sleep(5 / scaled.SPEED)
        return "An answer."


class SlowApiTestCase(GuideTestCase):
    def setUp(self):
        super().setUp()
        self.api = self.enterContext(Provider())
        self.addCleanup(self.api.may_answer.set)
        self.options = {
            "files": {"shop.models": MODELS},
            "settings": f"LLM_URL, LLM_KEY, LLM_MODEL = {self.api.url!r}, 'key', 'mock'",
        }

    def start_scaled(self, settings=""):
        self.options["settings"] += scaled.SETTINGS + settings
        self.start("slow-apis", changes=scaled.SNOOZE, **self.options)

    def worker(self):
        [command] = page("docs/how-to/slow-apis.md").of("console")
        return super().worker(*command.text.partition("nobroker_work")[2].split())

    def wait_for_all_jobs(self):
        self.wait_for(lambda: self.states().keys() <= {"done", "dead"}, 3 * DEADLINE)

    def assert_paid_once(self, count):
        repeated = [prompt[:40] for prompt, times in Counter(self.api.paid).items() if times > 1]
        self.assertEqual((len(self.api.paid), repeated), (count, []))


@tag("any-database")
class StageTests(SlowApiTestCase):
    def test_each_stage_runs(self):
        calls = {
            "Make a call": ("summarize.enqueue('a')", 1),
            "Pay for each call once": ("summarize_in_french.enqueue('a')", 2),
            "Let customers take turns": ("translate.enqueue(1, 'a')", 3),
            "Limit tokens per minute": ("translate.enqueue(1, 'a')", 3),
            "Keep a chat ahead of bulk work": ("chat.enqueue('a')", 1),
        }
        self.start("slow-apis", until="Make a call", **self.options)
        for stage, (call, count) in calls.items():
            with self.subTest(stage):
                self.api.paid.clear()
                self.paste("slow-apis", until=stage, **self.options)
                self.work(f"from shop.tasks import *\n{call}")
                self.assert_paid_once(count)
        self.assertEqual(self.states(), {"done": len(calls)})

        self.paste("slow-apis", **self.options)
        self.worker()
        self.shell(START_ANSWER)
        self.wait_for_all_jobs()
        self.assertEqual(self.query("SELECT text FROM shop_answer"), [(f"{ADVICE} ",)])
        self.api.words = endless_words
        self.shell(START_ANSWER)
        self.wait_for(lambda: self.query("SELECT 1 FROM shop_answer WHERE text LIKE '0 1 %'"))
        self.shell(STOP_ANSWER)
        self.wait_for(self.api.hung_up.is_set)
        self.assertEqual(self.states(), {"done": len(calls) + 1, "cancelled": 1})


@tag("any-database")
class HardCaseTests(SlowApiTestCase):
    FLOOD = 12

    def test_flood_and_deploy_kill_no_healthy_job_and_repeat_no_call(self):
        # With few attempts, a job would die if waiting used any.
        self.start_scaled("NOBROKER['MAX_ATTEMPTS'] = 2")
        self.shell(FLOOD.format(count=self.FLOOD))
        self.api.may_answer.clear()
        old = self.worker()
        self.wait_for(lambda: self.api.paid)
        old.terminate()
        self.worker()
        self.api.may_answer.set()
        self.wait_for_all_jobs()
        self.assertEqual(old.wait(DEADLINE), 0)
        self.assertEqual(self.states(), {"done": self.FLOOD + 8, "dead": 1})
        self.assertEqual(self.states("last_error LIKE %s", ["%too large%"]), {"dead": 1})
        self.assert_paid_once(3 * (self.FLOOD + 4) + 4)
        # The others had their turn before the flood's last text.
        requests = " ".join(prompt[:40] for prompt in self.api.prompts)
        before = requests.partition(f"flood {self.FLOOD - 1} ")[0]
        for number in range(4):
            self.assertIn(f"small {number}", before)
            self.assertIn(f"chat {number}", before)

    def test_kill_repeats_only_unsaved_calls(self):
        self.start_scaled()
        reply = self.api.reply
        self.api.reply = lambda prompt: "Bonjour." if "French" in prompt else reply(prompt)
        self.api.may_answer.clear()
        self.shell("from shop.tasks import translate\ntranslate.enqueue(1, 'Hello')")
        worker = self.worker()
        self.wait_for(lambda: len(self.api.paid) == 2 and self.query("SELECT 1 FROM nobroker_step"))
        self.kill(worker)
        self.api.may_answer.set()
        self.recover()
        self.worker()
        self.wait_for(lambda: self.states() == {"done": 1})
        languages = Counter(prompt.split()[2] for prompt in self.api.prompts)
        self.assertEqual(languages, {"French:": 1, "German:": 2, "Spanish:": 2})

    def test_hourly_quota_is_waited_out_but_lack_of_credit_fails_the_strict_check(self):
        self.start("slow-apis", **self.options)
        self.api.refusal = lambda prompt: quota.pop() if quota else (429, "requests", 3600)
        for hour, script in enumerate([TRANSLATE, NEXT_HOUR], 1):
            quota = [None] * 9
            self.work(script)
            self.assert_paid_once(9 * hour)
        self.assertEqual(self.states("attempts = 1"), {"done": 6})
        # Only one job ran into the quota, once. Its calls that hadn't begun by then weren't made.
        refused = Counter(self.api.prompts) - Counter(self.api.paid)
        self.assertEqual(len({prompt.split()[-1] for prompt in refused}), 1)
        self.assertEqual(set(refused.values()), {1})

        self.api.refusal = lambda prompt: (429, "insufficient_quota")
        self.work(TRANSLATE)
        report = self.manage("nobroker", "health", "--strict", code=1)
        self.assertIn("Failing: shop.tasks.translate", report)
