"""What became of the jobs of the chaos test, in numbers, and what should not have happened."""

import collections
import itertools
import math
from dataclasses import dataclass

from django.contrib.admin.models import LogEntry

from django_nobroker import Job
from django_nobroker.models import Attempt

LOST = "django_nobroker.exceptions.LeaseLost"
INTERRUPTED = "django_nobroker.exceptions.Interrupted"
# The most jobs that a worker of this test runs at a time.
SLOTS = 8


@dataclass
class Run:
    """A run of a handler that came to its end."""

    pid: int
    time: float


@dataclass
class Kill:
    """What ended a process: when it came, and when the process was gone at the latest."""

    time: float
    # Only for a worker that has to end by itself. Between a fatal signal and its effect, other
    # threads may still finish jobs.
    gone: float = math.inf


class Account:
    """Compares what was enqueued with the rows of the jobs and the marks of their runs.

    `enqueued` and `cancelled` are ids, `killed` has a `Kill` for each process that was killed,
    `frozen` are those that stood still for a while, `cut_off` those that stopped during an outage,
    and `marks` the lines that handlers left.
    """

    def __init__(self, enqueued, cancelled, killed, frozen, cut_off, marks):
        self.enqueued = enqueued
        self.cancelled = cancelled
        self.killed = killed
        self.frozen = frozen
        self.cut_off = cut_off
        self.marks = marks
        self.jobs = {job.id: job for job in Job.objects.all()}
        self.attempts = collections.defaultdict(list)
        for attempt in Attempt.objects.order_by("id"):
            self.attempts[attempt.job_id].append(attempt)
        self.finished = self.finished_runs()
        self.reasons = {
            job.id: self.reason(job) for job in self.jobs.values() if job.state == "dead"
        }
        self.left = {job.id for job in self.jobs.values() if job.state in ("ready", "leased")}
        self.twice = {id for id, runs in self.finished.items() if len(runs) > 1}
        self.by_fault = {id for id in self.twice if self.is_by_fault(id)}
        self.died_waiting = self.dead_that_waited()

    def finished_runs(self):
        """Return the runs of each job that were finished and, if atomic, committed."""
        runs = collections.defaultdict(list)
        for line in self.marks:
            job, pid, moment, word = line.split()
            if word == "ends":
                runs[int(job)].append(Run(int(pid), float(moment)))
        for entry in LogEntry.objects.order_by("id"):
            run = Run(int(entry.change_message), entry.action_time.timestamp())
            runs[int(entry.object_id)].append(run)
        return runs

    def reason(self, job):
        """Return why a job is dead, or None if there is no good reason."""
        if job.attempts < job.max_attempts:
            return None
        attempts = self.attempts[job.id]
        if any(one.message == "Meant: always" for one in attempts):
            return "failed as meant"
        last = attempts[-1]
        # Without its parent a worker interrupts what it runs, and ends.
        if last.error_class in (LOST, INTERRUPTED) and holder(last) in self.killed:
            return "worker killed"
        if last.error_class == LOST and holder(last) in self.frozen:
            return "worker frozen"
        if self.is_unanswered_claim(last):
            return "claim unanswered"
        return None

    def is_unanswered_claim(self, attempt):
        """Whether a lease expired that its worker never started, and stopped before it found."""
        if attempt.error_class != LOST or holder(attempt) not in self.cut_off:
            return False
        begun = (mark.split() for mark in self.marks)
        return not any(
            (int(job), int(pid)) == (attempt.job_id, holder(attempt))
            and float(moment) >= attempt.started_at.timestamp()
            for job, pid, moment, _ in begun
        )

    def dead_that_waited(self):
        """Return the jobs that a fault made dead while they only waited in their worker.

        As many as it has slots may have been about to begin.
        """
        begun = {int(mark.split()[0]) for mark in self.marks}
        waited = collections.defaultdict(set)
        for id, why in self.reasons.items():
            if why in ("worker killed", "worker frozen") and id not in begun:
                waited[holder(self.attempts[id][-1])].add(id)
        return {id for ids in waited.values() if len(ids) > SLOTS for id in ids}

    def is_by_fault(self, id):
        """Whether each run after the first has its reason in a worker that was killed or frozen.

        A kill came between the end of a run and the next: it was never settled. Or one of the two
        stood still, and lost its lease. What an atomic job did is settled with it, and so is there
        only once.
        """
        return self.jobs[id].queue != "atomic" and all(
            self.is_cut_off(run, later) or {run.pid, later.pid} & self.frozen
            for run, later in itertools.pairwise(self.finished[id])
        )

    def is_cut_off(self, run, later):
        """Whether the worker of a run was killed between this run and the later one."""
        kill = self.killed.get(run.pid)
        return kill is not None and run.time <= kill.gone and kill.time <= later.time

    def wrong(self):
        """Return the ids of the jobs to which happened what never should, by what it is."""
        states = {id: job.state for id, job in self.jobs.items()}
        done = {id for id, state in states.items() if state == "done"}
        cancelled = {id for id, state in states.items() if state == "cancelled"}
        found = {
            "missing": self.enqueued - self.jobs.keys(),
            "left over": self.left,
            "dead without a good reason": {id for id, why in self.reasons.items() if not why},
            "dead though they only waited in a worker": self.died_waiting,
            "run again without a reason": self.twice - self.by_fault,
            "done and never run": done - self.finished.keys(),
            "cancelled by nobody, or not cancelled": cancelled ^ self.cancelled,
            "lease of a living worker lost": {
                attempt.job_id
                for attempts in self.attempts.values()
                for attempt in attempts
                if attempt.error_class == LOST
                and holder(attempt) not in self.killed.keys() | self.frozen
                and not self.is_unanswered_claim(attempt)
            },
        }
        return {what: ids for what, ids in found.items() if ids}

    def figures(self):
        """Return the numbers as lines."""
        states = collections.Counter(job.state for job in self.jobs.values())
        reasons = collections.Counter(why or "no good reason" for why in self.reasons.values())
        why = ", ".join(f"{reason} {count}" for reason, count in reasons.items())
        return (
            f"jobs in     {len(self.enqueued):6}\n"
            f"done        {states['done']:6}\n"
            f"cancelled   {states['cancelled']:6}\n"
            f"dead        {states['dead']:6}  {why}\n"
            f"run twice   {len(self.twice):6}  because of a kill or a freeze {len(self.by_fault)}\n"
            f"left over   {len(self.left):6}\n"
        )

    def story(self, id, faults, programs):
        """Return what happened to a job, line by line, for whoever looks for the cause."""
        job = self.jobs.get(id)
        if job is None:
            return f"job {id} has no row"
        events = list(faults)
        for attempt in self.attempts[id]:
            events.append((attempt.started_at.timestamp(), f"leased by {attempt.worker}"))
            events.append((attempt.ended_at.timestamp(), f"over: {attempt.message}"))
        if job.leased_at:
            events.append((job.leased_at.timestamp(), f"leased last by {job.leased_by}"))
        for mark in self.marks:
            marked, pid, moment, word = mark.split()
            if int(marked) == id:
                events.append((float(moment), f"{word} in {pid}"))
        began = job.created_at.timestamp()
        ended = job.finished_at.timestamp() if job.finished_at else max(events)[0]
        lines = [f"{t - began:8.2f} s  {e}" for t, e in sorted(events) if began <= t <= ended + 1]
        held = {attempt.worker for attempt in self.attempts[id]}
        said = []
        for program in programs:
            # All that its workers said, as the reason may be in what happened to them.
            is_holder = any(f"Worker {one} " in program.said for one in held)
            lines_said = program.said.splitlines()
            said += [line for line in lines_said if is_holder or f"job {id} in" in line]
        what = f"job {id}, {job.task or 'a payload'} in {job.queue}: {job.state}"
        return "\n".join([f"{what}, attempt {job.attempts} of {job.max_attempts}", *lines, *said])


def holder(attempt):
    """Return the process id of the worker that had this attempt."""
    return int(attempt.worker.split(":")[-2])
