"""Drives gates by hand, without a worker."""

import os
import secrets
from datetime import timedelta
from unittest import mock

from django.db.models import QuerySet

from django_nobroker import Job, Queue
from django_nobroker.consuming import leasing
from django_nobroker.consuming.leasing import shared_gatekeeper
from django_nobroker.db.clock import Shifted
from django_nobroker.models import KeyControl, Ticket
from django_nobroker.models.tickets import LEGAL_TICKETS, NOT_REACHED
from django_nobroker.transitions.gates.gatekeeper import Gatekeeper
from django_nobroker.values.queue_filter import QueueFilter
from tests.support import IS_FULL
from tests.support.work import DEADLINE

HOUR = 3600


def seeds():
    """Return GATES_SEEDS seeds, starting at GATES_FIRST_SEED, which is a number or "fresh"."""
    wanted = os.environ.get("GATES_FIRST_SEED", "0")
    first = secrets.randbelow(10**9) if wanted == "fresh" else int(wanted)
    return range(first, first + int(os.environ.get("GATES_SEEDS", 3 if IS_FULL else 1)))


def admit(*free):
    """Run rounds and sweeps until there is nothing left to do, with a free worker for `free`."""
    gatekeeper = Gatekeeper("default")
    for _ in range(200):
        assert_legal_tickets()
        if free:
            gatekeeper.idle_keys.note_worker(QueueFilter(free), lambda queue, is_task, due: True)
            gatekeeper.idle_keys.note_free(QueueFilter(free))
        if not gatekeeper.has_work([None]):
            return
        gatekeeper.step()
    raise AssertionError(f"Rounds don't end: {list(Ticket.objects.all())}")


def assert_legal_tickets():
    for job, kind, state, mode in Ticket.objects.values_list("job", "kind", "state", "mode"):
        with_job, without_job, modes = map(str.split, LEGAL_TICKETS[kind])
        is_legal = state in (without_job if job is None else with_job) and mode in ("", *modes)
        assert is_legal, f"LEGAL_TICKETS has no {kind=}, {state=}, {mode=}, as for job {job}."


def free_worker(*queues, lease=True):
    """Run one job of the first queue as a worker would that has been free for three seconds."""
    admit()
    elapse(3)
    admit(*queues)
    jobs = Queue(queues[0]).lease() if lease else []
    for job in jobs:
        Queue(job.queue).ack(job)
    return [job.payload for job in jobs]


def elapse(seconds):
    """Move the times of all jobs and tickets into the past."""
    times = {
        Job: (
            "available_at",
            "created_at",
            "leased_at",
            "finished_at",
            "expires_at",
            "progress_at",
        ),
        Ticket: ("check_at", "deadline", "due_at"),
        KeyControl: ("paused_until", "used_at"),
    }
    for model, names in times.items():
        shifted = {name: Shifted(name, -timedelta(seconds=seconds)) for name in names}
        # A job's own update() would also ask for a round.
        QuerySet.update(model.objects.all(), **shifted)
    reached = Ticket.objects.exclude(reached_at=NOT_REACHED)
    reached.update(reached_at=Shifted("reached_at", -timedelta(seconds=seconds)))


def rows(*jobs):
    return Job.objects.filter(pk__in=[job.id for job in jobs])


class GatesMixin:
    def setUp(self):
        super().setUp()
        self.queue = Queue()
        # It remembers the jobs that the previous test has leased.
        shared_gatekeeper.cache_clear()
        # Otherwise, how many jobs a lease admits depends on the speed of the machine.
        self.enterContext(mock.patch.object(leasing, "GATES_BUDGET", DEADLINE))

    def lease(self, *payloads):
        """Lease everything that is due, and assert that it has these payloads."""
        jobs = sorted(self.queue.lease(1000), key=lambda job: job.id)
        self.assertEqual([job.payload for job in jobs], list(payloads))
        return jobs

    def finish(self, *payloads):
        for job in self.lease(*payloads):
            self.queue.ack(job)

    def fail_once(self, payload, delay=0):
        [job] = self.lease(payload)
        return self.queue.nack(job, delay=delay)

    def assert_states(self, jobs, *states):
        admit()
        found = [rows(job).get() for job in jobs]
        self.assertEqual(["blocked" if job.is_blocked else job.state for job in found], [*states])
