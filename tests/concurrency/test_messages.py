"""Every committed message is received once, while senders roll back and workers are killed.

MESSAGE_JOBS, CHAOS_SEED  the number of jobs, and the seed
CHAOS_PREVIOUS            a checkout of an earlier release, whose worker then takes part
"""

import os
import random
import sys
import time
from collections import Counter

from django.db import transaction
from django.db.models import Q

from django_nobroker import Job, Limit, Rate, send
from django_nobroker.db.clock import Ahead
from django_nobroker.models import BLOCKED_OFFSET, BLOCKED_TIME, Step
from tests.steps.tables import Row, Tables
from tests.support.elsewhere import Elsewhere
from tests.support.work import Quiet

from .stage import PREVIOUS, QUICK, ProcessTestCase

TAGS = ["faults"]

JOBS = int(os.environ.get("MESSAGE_JOBS", "60"))
SEED = os.environ.get("CHAOS_SEED", "1")
GATES = [{}, {}, {"limit": Limit(4, key="limit")}, {"rate": Rate(1000, per=1, key="rate")}]
WORK = ("nobroker_work", "tests.concurrency.programs.receiving:handle", "--concurrency", "2")
SENDERS = 3


class MessageTests(Quiet, Tables, ProcessTestCase):
    nobroker = QUICK | {"MAX_ATTEMPTS": 1000}

    def test_no_message_is_lost_repeated_or_invented(self):
        Row.objects.bulk_create((Row(id=n) for n in range(11, JOBS + 1)), batch_size=1000)
        self.workers = [self.start("worker", "-m", "django", *WORK) for _ in range(2)]
        if PREVIOUS:
            self.forks = False
            self.wait_until_said(self.start_previous(*WORK), "Ctrl-C")
            self.forks = True
        chance, kills, self.moments, self.sent = random.Random(SEED), 0, Counter(), {}
        senders = [Elsewhere(self.send_all, number) for number in range(SENDERS)]
        while any(sender.is_running for sender in senders):
            victim = self.workers.pop(chance.randrange(2))
            self.wait_until_said(victim, "Ctrl-C")
            time.sleep(chance.uniform(0.2, 1 if JOBS < 1000 else 5))
            victim.kill()
            self.workers.append(self.start("worker", "-m", "django", *WORK))
            kills += 1
        for sender in senders:
            sender.answer()

        committed = {number: value for number, value in self.sent.items() if value > 0}
        self.wait_until_idle()
        done = Job.objects.filter(state="done")
        self.assertEqual({job.payload for job in done}, set(committed))
        self.assertEqual(Step.objects.awaited().count(), JOBS - len(committed))
        self.assertEqual(dict(Row.objects.exclude(count=0).values_list("pk", "count")), committed)
        self.assertEqual(set(self.marks("seen")), set(map(str, committed.values())))
        self.assertTrue(self.marks("previous") or not PREVIOUS)
        if "MESSAGE_JOBS" in os.environ:
            sys.stderr.write(
                f"\n{len(committed)} of {JOBS} committed, {kills} kills, "
                f"{len(self.marks('previous'))} runs by the previous release; {self.moments}\n"
            )

    def wait_until_idle(self):
        """Wait, as long as there is progress, until every job is done or suspended for good."""
        tomorrow = Ahead(86400)
        suspended = Q(available_at__gt=tomorrow, available_at__lt=BLOCKED_TIME) | Q(
            available_at__gt=Ahead(BLOCKED_OFFSET.total_seconds() + 86400)
        )
        busy = Job.objects.exclude(state="done").exclude(suspended)
        while left := busy.count():
            self.wait_for(lambda: busy.count() < left, f"one of {left} jobs to end or to wait")

    def send_all(self, sender):
        """Enqueue a share of the jobs, and send to each before, around or after its wait."""
        chance, late = random.Random(f"{SEED} {sender}"), []
        for number in range(sender + 1, JOBS + 1, SENDERS):
            job = self.queue.enqueue(number, max_attempts=1000, **chance.choice(GATES))
            moment = chance.choice(["before", "during", "after"])
            if moment == "after":
                late.append(job)
                continue
            if moment == "during":
                self.pause_until(job.steps.all())
            self.send_one(job, chance)
        for job in late:
            self.pause_until(job.steps.awaited())
            self.send_one(job, chance)

    def pause_until(self, steps):
        """Give a job a moment to save a step. A message must arrive whether or not it has."""
        until = time.monotonic() + 2
        while not steps.exists() and time.monotonic() < until:
            time.sleep(0.02)

    def send_one(self, job, chance):
        """Send a job its number, or roll back the negative number."""
        value = job.payload * chance.choice([1, 1, -1])
        with transaction.atomic():
            self.assertEqual(send(job, "go", value), 1)
            state = Job.objects.values_list("state", flat=True).get(pk=job.pk)
            self.moments[state, "waits" if job.steps.filter(name="go").exists() else "early"] += 1
            time.sleep(chance.uniform(0, 0.02))
            transaction.set_rollback(value < 0)
        self.sent[job.payload] = value
