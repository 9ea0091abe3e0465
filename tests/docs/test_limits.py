"""The recipe for a 429, as pasted, against a healthy API that has a backlog waiting for it."""

from django.test import tag

from .project import GuideTestCase

# The API allows `calls` in each `period`. Its clock, the recipe's and the jobs' move together.
BACKLOG = """
import io
from collections import Counter
from types import SimpleNamespace
from urllib.error import HTTPError

from django.core.management import call_command
from django_nobroker import Job
from django_nobroker.testing import advance
from shop import payments

now = 0
used = Counter()
result = []

def urlopen(url, timeout):
    used[now // {period}] += 1
    if used[now // {period}] > {calls}:
        raise HTTPError(url, 429, "Too Many Requests", {headers}, io.BytesIO())
    result.append(url)
    return io.BytesIO()

payments.urlopen = urlopen
payments.time = SimpleNamespace(time=lambda: now)
Job.objects.all().delete()
for number in range({jobs}):
    payments.sync_payments.enqueue(number)
while Job.objects.filter(state="ready").exists():
    call_command("nobroker_work", "--burst", verbosity=0)
    advance({period})
    now += {period}
"""
RETRY_AT_ONCE = """
import io
from unittest import mock
from urllib.error import HTTPError

from django_nobroker import Snooze
from shop import payments

refusal = HTTPError("", 429, "Too Many Requests", {"Retry-After": "0"}, io.BytesIO())
payments.urlopen = mock.Mock(side_effect=refusal)
try:
    payments.sync_payments.call(1)
except Snooze as snooze:
    result = snooze.seconds
"""


@tag("any-database")
class BacklogTests(GuideTestCase):
    def test_backlog_uses_no_attempts(self):
        # With one attempt, the first error that the recipe lets through kills a job.
        self.start("limits", until="Back off after a 429", settings="NOBROKER['MAX_ATTEMPTS'] = 1")
        hourly = {"calls": 10, "period": 3600, "headers": {"Retry-After": "3600"}}
        without_header = {"calls": 1, "period": 60, "headers": {}}
        for api in (hourly, without_header):
            with self.subTest(**api):
                answered = self.shell(BACKLOG.format(jobs=30, **api))
                self.assertEqual(self.states(), {"done": 30})
                self.assertEqual((len(answered), len(set(answered))), (30, 30))

    def test_retry_after_zero_still_pauses(self):
        self.start("limits", until="Back off after a 429")
        self.assertEqual(self.shell(RETRY_AT_ONCE), 1)
