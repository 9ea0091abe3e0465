"""Gates with real processes, while workers are killed.

CHAOS_SECONDS, CHAOS_SEED  as for test_chaos
CHAOS_PREVIOUS             a checkout of the previous release, whose worker then takes part
CHAOS_PREFETCH             the --prefetch of all workers; by default, they take turns with 0 and 0.5
CHAOS_WITHOUT              limit, rate, ordered, unique, after, batch or admission: turns that off,
                           so that its check must fail
"""

import json
import math
import os
import random
import sys
import time
from collections import Counter, defaultdict
from contextlib import suppress
from itertools import count, cycle, groupby, pairwise
from types import SimpleNamespace

from django.contrib.auth.models import User
from django.test import tag

from django_nobroker import Batch, Job, Limit, Queue, QueueError, Rate, Unique, transitions
from django_nobroker.models import UNFINISHED, Ticket
from django_nobroker.transitions.gates.admission import ROUND_SIZE

from .programs import chaos_items, gated_tasks
from .programs.held_tasks import TaskHolds
from .stage import DEADLINE, PREFETCH, PREVIOUS, QUICK, ProcessTestCase

TAGS = ["faults"]

SECONDS = float(os.environ.get("CHAOS_SECONDS", 5))
WITHOUT = os.environ.get("CHAOS_WITHOUT")
WORK = ("nobroker_work", "tests.concurrency.programs.gated:handle", "--concurrency", "4")
LIMITS = [Limit(2, key="{limit}"), Limit(4, key="shared")]
GATES = {
    "limit": LIMITS,
    "rate": Rate(4, per=0.5, key="{rate}"),
    "ordered": "{ordered}",
    "unique": Unique("{unique}"),
}
# The same keys for a task with @many, whose argument is the payload.
ITEM_GATES = {
    "limit": [Limit(2, key="{items[limit]}"), LIMITS[1]],
    "rate": Rate(4, per=0.5, key="{items[rate]}"),
    "ordered": "{items[ordered]}",
    "unique": Unique("{items[unique]}"),
}
# Beside "work": a queue without a worker, one that only this release serves, and one whose only
# worker is always busy with a long job.
UNSERVED, CURRENT, BUSY = "unserved", "current", "busy"
LONG_JOB = min(SECONDS / 3, 8)
QUOTA = Rate(10 * ROUND_SIZE, per=0.5, key="quota")
CONTESTED = Rate(1, per=0.1, key="contested")
# Keys whose jobs nobody claims or locks, so that a resize must take back all spare slots at once.
SPARE = {"limit": Limit(3, key="spare"), "rate": Rate(3, per=60, key="spare")}


class UniqueTests(ProcessTestCase):
    def test_the_last_run_sees_the_last_committed_value(self):
        User.objects.create(username="ann")
        for _ in range(2):
            self.start(
                "worker",
                "-m",
                "django",
                "nobroker_work",
                "tests.concurrency.programs.gated:read_name",
            )
        savers = [
            self.start("save", "-m", "tests.concurrency.programs.gated", "save", 250)
            for _ in "abcd"
        ]
        for saver in savers:
            saver.wait()
        self.wait_for(lambda: self.states().keys() == {"done", "cancelled"}, "all jobs to end")
        self.assertEqual(Job.objects.count(), 4 * 167)
        self.assertEqual(self.marks("seen")[-1], User.objects.get().last_name)


@tag("chaos")
class ChaosTests(ProcessTestCase):
    nobroker = QUICK | {"VISIBILITY_TIMEOUT": 3.0}

    def test_no_gate_is_violated(self):
        self.random = random.Random(os.environ.get("CHAOS_SEED", "1"))
        self.control, self.controls = None, []
        self.holds = TaskHolds(self.random, gated_tasks.first, gated_tasks.second)
        self.start("sql", "-m", "tests.concurrency.programs.gated", "sql")
        if PREVIOUS:
            self.forks = False
            self.wait_until_said(self.start_previous(*WORK, "-q", "work"), "Ctrl-C")
            self.forks = True
        self.most_admitted = 0
        # The jobs that have been admitted and next in BUSY, and those that then lost their slot.
        self.next_jobs, self.starved = set(), set()
        self.enqueue_unserved()
        kills = self.enqueue_and_kill()
        unfinished = Job.objects.filter(state__in=[*UNFINISHED, "dead"]).exclude(queue=UNSERVED)
        until, least = math.inf, math.inf
        while (left := unfinished.count()) and time.monotonic() < until:
            if left < least:
                until, least = time.monotonic() + DEADLINE, left
            transitions.requeue(Job.objects.filter(state="dead"))
            time.sleep(0.1)
        history = History(self.marks("runs"))
        previous = [run for run in history.runs if PREVIOUS and run.package.startswith(PREVIOUS)]
        by = Counter(run.by for run in history.runs)
        sys.stderr.write(f"\n{len(history.jobs)} jobs, {kills} kills, runs by {dict(by)}\n")
        sys.stderr.write(f"{len(previous)} of them by the earlier release\n" * bool(PREVIOUS))
        sys.stderr.write(f"{len(self.controls)} keys paused or resized\n")
        sys.stderr.write(f"{self.holds.count} tasks paused, throttled or resumed\n")
        sys.stderr.write(f"{len(self.next_jobs)} jobs were next in a busy queue\n")
        sys.stderr.write(f"{chaos_items.probes_in_outages()} items failed alone in outages\n")
        violations = dict(history.violations())
        violations.update(history.ignored_controls(self.controls))
        violations.update(history.interleaved())
        self.assertLessEqual(self.most_admitted, ROUND_SIZE)
        self.assertFalse(self.starved, "Jobs that were next in a busy queue gave way.")
        self.assertFalse(violations, self.everything_said())
        self.assertEqual(chaos_items.with_wrong_results(), set())
        self.assertTrue(previous or not PREVIOUS)

    def enqueue_unserved(self):
        """Have jobs that nobody claims come first at keys that the others need."""
        queue = Queue(UNSERVED)
        queue.enqueue_many([{}] * (ROUND_SIZE + 100), rate=QUOTA, priority=9)
        queue.enqueue_many([{"limit": 0}] * 5, limit=LIMITS, priority=9)
        queue.enqueue({"unique": 0}, unique=GATES["unique"], priority=9)
        for kind, option in SPARE.items():
            queue.enqueue_many([{"spare": kind}] * option.count, **{kind: option})

    def enqueue_and_kill(self):
        size = 0 if WITHOUT == "admission" else 2
        work = ("worker", "-m", "django", *WORK, "--exclude", UNSERVED, "--exclude", BUSY)
        prefetch = cycle([PREFETCH] if PREFETCH else [("--prefetch", 0), ("--prefetch", 0.5), ()])
        sharing = cycle([("--shared-connections", 2), ()])
        workers = [self.start(*work, *next(prefetch), *next(sharing)) for _ in range(size)]
        if workers:
            self.start("busy", "-m", "django", *WORK[:2], "-q", BUSY)
        until, kills = time.monotonic() + SECONDS, 0
        for step in count(1):
            if time.monotonic() > until:
                break
            if self.queue.jobs.blocked().count() < 150:
                self.enqueue_workflow(step)
            if Queue(CURRENT).jobs.blocked().count() < 3:
                self.enqueue_exclusive()
            admitted = Queue(UNSERVED).jobs.due().filter(payload_text="{}").count()
            self.most_admitted = max(self.most_admitted, admitted)
            self.keep_busy()
            self.queue.requeue_dead()
            self.operate_key()
            if step % 3 == 1:
                self.holds.change()
            time.sleep(self.random.uniform(0.1, 0.5))
            if workers and step % 6 == 0:
                workers.pop(0).kill()
                workers.append(self.start(*work, *next(prefetch), *next(sharing)))
                kills += 1
            if workers and step % 50 == 1:
                began = time.monotonic()
                for kind in SPARE:
                    self.check_recall(kind)
                until += time.monotonic() - began
        self.end_controls(force=True)
        self.holds.end()
        return kills

    def check_recall(self, kind):
        """Make a spare key smaller while all its slots are held."""
        gate = f"{kind}:spare"
        tickets = Ticket.objects.filter(gate=gate)
        admitted = Queue(UNSERVED).jobs.due().filter(pk__in=tickets.values("job"))
        self.wait_for(lambda: admitted.count() == SPARE[kind].count, f"{gate} to be full")
        transitions.resize_key("default", gate, 1)
        self.wait_for(lambda: not tickets.exclude(check_at=None).exists(), "the next round")
        self.assertEqual(admitted.count(), 1, f"{gate} didn't take back its slots.")
        transitions.resize_key("default", gate, None)

    def keep_busy(self):
        """Keep an urgent job waiting in BUSY, at a key that other queues need, and watch it."""
        queue = Queue(BUSY)
        jobs = list(queue.jobs.filter(state__in=UNFINISHED))
        urgent = next((job for job in jobs if job.priority), None)
        if all(job.priority or job.started_at for job in jobs):
            queue.enqueue({"seconds": LONG_JOB})
        if urgent is None:
            # Only beside a running job: otherwise its worker may not have started yet.
            if any(job.state == "leased" for job in jobs):
                queue.enqueue({}, rate=CONTESTED, priority=9)
                Queue(CURRENT).enqueue_many([{}] * 2, rate=CONTESTED)
        elif not urgent.is_blocked:
            self.next_jobs.add(urgent.id)
        elif urgent.id in self.next_jobs and urgent.started_at is None:
            self.starved.add(urgent.id)

    def operate_key(self):
        """Pause a key or make it smaller, or end what the last call began."""
        if self.end_controls():
            return
        gate = self.random.choice(["limit:0", "limit:shared", "rate:1"])
        count = self.random.choice([0, 1])
        with suppress(QueueError):
            if count:
                transitions.resize_key("default", gate, count)
            else:
                transitions.pause_key("default", gate)
            self.control = SimpleNamespace(gate=gate, count=count, start=math.inf, exempt=set())
            self.control.until = time.time() + self.random.uniform(1, 4)

    def end_controls(self, force=False):
        control = self.control
        if control is not None and control.start == math.inf:
            # It applies once a round has consumed the ticket that asks for one.
            asked = Ticket.objects.filter(gate=control.gate, job=None, state="idle")
            if not asked.exists():
                control.exempt = self.not_recalled(control)
                control.start = time.time()
            elif not force:
                return True
        if control is not None and (force or time.time() > control.until):
            control.end = time.time()
            transitions.resume_key("default", control.gate)
            transitions.resize_key("default", control.gate, None)
            self.controls.append(control)
            self.control = None
        return control is not None

    def not_recalled(self, control):
        """Return the jobs that may still start with the slots that they had before a control."""
        held = Ticket.objects.filter(gate=control.gate, state="holding")
        # Those that a claim had locked, to which a later round returns.
        exempt = held.filter(mode="", check_at__isnull=False)
        if control.count and control.gate.startswith("rate:"):
            # Blocked jobs keep their slots at a smaller rate, and may have been admitted since.
            exempt = held
        return set(exempt.values_list("job", flat=True))

    def enqueue(self, number, names=(), payload=(), **options):
        """Enqueue jobs whose payloads record the gates that they should have."""
        keys = {name: self.random.randrange(3) for name in names}
        options |= {name: GATES[name] for name in names}
        if "limit" in names:
            keys["shared"] = "shared"
            options["limit"] = self.random.sample(LIMITS, 2)
        if "unique" in names:
            options["subject"] = f"order:{self.random.randrange(3)}"
        options.pop(WITHOUT, None)
        if names and self.random.random() < 0.3:
            task = self.random.choice(self.holds.tasks).using(**options)
            ids = [task.enqueue(**keys, **dict(payload)).id for _ in range(number)]
            return list(Job.objects.filter(pk__in=ids))
        if names and not payload and self.random.random() < 0.3:
            task = self.random.choice([chaos_items.gated_plain, chaos_items.gated_atomic])
            options |= {name: ITEM_GATES[name] for name in options.keys() & names}
            ids = chaos_items.enqueue(task.using(**options), [keys] * number)
            return list(Job.objects.filter(pk__in=ids))
        return self.queue.enqueue_many([keys | dict(payload)] * number, **options)

    def enqueue_exclusive(self):
        """Enqueue a job that outlives its cancelled lease, and unique jobs that sleep."""
        queue, limit = Queue(CURRENT), Limit(1, key="lock")
        queue.enqueue({"lock": 0, "cancels": True, "seconds": 3.5}, limit=limit)
        queue.enqueue({"lock": 0}, limit=limit)
        for each in (queue, self.queue):
            options = {"unique": Unique("order"), "subject": f"order:{self.random.randrange(3)}"}
            each.enqueue({"order": 0, "sleeps": True}, max_attempts=99, **options)

    def enqueue_workflow(self, step):
        with Batch() as batch:
            self.enqueue(4, ["limit"], {"member": step}, batch=batch)
            self.enqueue(1, [], {"member": step, "grows": True}, batch=batch)
            self.queue.enqueue({"batch": step}, after=batch)
        parents = [
            *self.enqueue(1),
            *self.enqueue(1, rate=QUOTA),
            *self.enqueue(3, ["rate"]),
            *self.enqueue(2, ["limit", "rate"], priority=self.random.randrange(2)),
            *self.enqueue(3, ["ordered"]),
            *self.enqueue(1, ["ordered", "limit", "rate"]),
            *self.enqueue(2, ["unique"]),
            *self.enqueue(1, ["unique"]),
        ]
        for names in ([], ["limit"]):
            ids = [job.id for job in self.random.sample(parents, 2)]
            parents += self.enqueue(1, names, {"after": ids}, after=ids)


def most_at_once(runs):
    """Return the largest group of runs that overlap. They must be sorted by their starts."""
    most, running = [], []
    for run in runs:
        running = [each for each in [*running, run] if each.end > run.start]
        most = max(most, running, key=len)
    return most


class History:
    """Checks the runs that handlers have recorded against the payloads of their jobs."""

    def __init__(self, marks):
        self.jobs = Job.objects.in_bulk()
        for job in self.jobs.values():
            job.payload.update(job.payload.get("kwargs", {}))
            job.payload.update(job.payload.get("items", {}))
        latest = {(run["start"], run["job"]): run for run in map(json.loads, marks)}
        self.runs = [SimpleNamespace(**latest[key]) for key in sorted(latest)]
        self.last_runs = {run.job: run for run in self.runs}

    def by_key(self, name):
        groups = defaultdict(list)
        for run in self.runs:
            groups[self.jobs[run.job].payload.get(name)].append(run)
        return [runs for key, runs in groups.items() if key is not None]

    def violations(self):
        counts = {"limit": 2, "shared": 4, "ordered": 1, "unique": 1, "lock": 1, "order": 1}
        for name, slots in counts.items():
            for runs in self.by_key(name):
                if len(most := most_at_once(runs)) > slots:
                    yield name, most
        for runs in self.by_key("ordered"):
            yield from (("ordered", (a, b)) for a, b in pairwise(runs) if a.job > b.job)
        for runs in self.by_key("rate"):
            starts, rate = sorted(self.counted_starts(runs)), GATES["rate"]
            for first, last in zip(starts, starts[rate.count :], strict=False):
                # SQLite's clock has milliseconds.
                if last - first < rate.per - 0.002:
                    yield "rate", (first, last)
        yield from self.early_starts()
        yield from self.wrong_ends()

    def wrong_ends(self):
        for job in self.jobs.values():
            survivor, end = job.survivor(), "cancelled" if "cancels" in job.payload else "done"
            if survivor.queue != job.queue:
                yield "merged", (job.id, survivor.id)
            if survivor.state != end and job.queue != UNSERVED:
                yield "stuck", (job.id, job.state, job.payload)

    def interleaved(self):
        """Yield the jobs that ran while another with their unique key slept."""
        for runs in self.by_key("order"):
            turns = Counter(job for job, _ in groupby(run.job for run in runs))
            yield from (("interleaved", job) for job, count in turns.items() if count > 1)

    def ignored_controls(self, controls):
        """Yield the keys with too many runs of jobs that were first claimed under a control."""
        for control in controls:
            kind, _, key = control.gate.partition(":")
            name = "shared" if key == "shared" else kind
            runs = [
                run
                for run in self.runs
                if str(self.jobs[run.job].payload.get(name)) == key
                and control.start < self.jobs[run.job].started_at.timestamp()
                and run.leased < control.end
                and run.job not in control.exempt
            ]
            if len(most_at_once(runs)) > control.count:
                yield "control", (control, runs)

    def counted_starts(self, runs):
        """Leave out the retries that a program without gates may have scheduled."""
        last_by, leases = {}, set()
        for run in runs:
            is_atomic = self.jobs[run.job].task == chaos_items.gated_atomic.module_path
            if is_atomic and (run.job, run.leased) in leases:
                # After another item's failure, a rolled-back call is repeated in the same attempt.
                continue
            leases.add((run.job, run.leased))
            by, last_by[run.job] = last_by.get(run.job), run.by
            if by is None or (by == "current" and not self.jobs[run.job].lease_losses):
                yield run.leased

    def early_starts(self):
        members = defaultdict(list)
        for job in self.jobs.values():
            members[job.payload.get("member")].append(job.id)
        for run in self.runs:
            payload = self.jobs[run.job].payload
            name = "batch" if "batch" in payload else "after"
            for pk in members[payload[name]] if name == "batch" else payload.get(name, ()):
                last = self.last_runs.get(self.jobs[pk].survivor().id)
                if last is None or not last.ok or last.end > run.start:
                    yield name, (last, run)
