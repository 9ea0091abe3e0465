"""Many timeouts in a row, with healthy jobs between them, and the time to the next job.

    python3 runtests.py --database postgresql --parallel 1 tests.ordinary.repeated

It runs only when it is named, and takes a few minutes. ORDINARY_TIMEOUTS sets the number of
timeouts, 200 by default. Database sessions are counted on PostgreSQL and MySQL only.
"""

import os
import statistics
import sys
from collections import Counter

from django.db import connection

from django_nobroker import Job
from django_nobroker.models import Attempt
from tests.concurrency.stage import other_sessions

from .base import WorkerTestCase
from .overrunning import overrun, succeed

TIMEOUTS = int(os.environ.get("ORDINARY_TIMEOUTS", "200"))
# More than an idle worker process has, and fewer than a leak at each timeout would leave.
MAX_SESSIONS = 6
MAX_DESCRIPTORS = 40


class RepeatedTimeoutTests(WorkerTestCase):
    nobroker = {"VISIBILITY_TIMEOUT": 600}

    def test_plain(self):
        self.check(workers=1, parents=0)

    def test_preload(self):
        self.check("--processes", "2", "--preload", workers=2, parents=1)

    def check(self, *options, workers, parents):
        for _ in range(TIMEOUTS):
            overrun.enqueue()
            succeed.enqueue()
        worker = self.start_worker(*options)
        ended = Job.objects.exclude(state__in=["ready", "leased"])
        # One at a time, because each wait has a deadline.
        for number in range(2 * TIMEOUTS):
            self.wait_for(lambda number=number: ended.count() > number, f"job {number + 1} ends")
        self.assert_nothing_accumulated(worker, workers, parents)
        self.assert_exits_when_asked(worker)
        self.wait_for(lambda: not self.sessions(), "the last session ends")

        outcomes = Counter(Job.objects.values_list("task", "state", "attempts"))
        expected = [(overrun.module_path, "dead", 1), (succeed.module_path, "done", 1)]
        self.assertEqual(outcomes, dict.fromkeys(expected, TIMEOUTS))
        dead = list(Job.objects.dead().values_list("id", flat=True))
        self.assertCountEqual(
            Attempt.objects.values_list("job_id", "error_class"),
            [(number, "django_nobroker.exceptions.JobTimeout") for number in dead],
        )
        mail = "".join(path.read_text() for path in self.scene.glob("mail/*"))
        self.assertEqual(mail.count("\nTo: admin@example.com\n"), TIMEOUTS)
        self.report(" ".join(options) or "plain", workers)

    def assert_nothing_accumulated(self, worker, workers, parents):
        self.wait_for(
            lambda: worker.said.count("Ctrl-C stops it") == workers + TIMEOUTS,
            "one replacement for each timeout",
        )
        self.wait_for(
            lambda: len(self.processes_of(worker)) == workers + parents, "no process is left over"
        )
        self.wait_for(
            lambda: len(self.sessions()) <= workers * MAX_SESSIONS, "no session is left over"
        )
        for pid in self.processes_of(worker):
            self.assertLessEqual(len(os.listdir(f"/proc/{pid}/fd")), MAX_DESCRIPTORS)

    def sessions(self):
        return [] if connection.vendor == "sqlite" else other_sessions()

    def report(self, name, workers):
        """Print the time from a timeout to the first job of the process that replaces its own."""
        first_starts = {}
        for moment, identity in map(str.split, self.marks("starts")):
            first_starts.setdefault(identity, float(moment))
        starts = sorted(first_starts.values())[workers:]
        timeouts = sorted(map(float, self.marks("timeouts")))
        # The last replacements may find no job.
        if gaps := [start - timeout for timeout, start in zip(timeouts, starts, strict=False)]:
            sys.stderr.write(
                f"\n{name}, {TIMEOUTS} timeouts: the next job began after a median of "
                f"{statistics.median(gaps):.2f} s, and at worst {max(gaps):.2f} s.\n"
            )
