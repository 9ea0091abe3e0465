"""The functions by which a worker sends its statements."""

from django.db import connection

from django_nobroker import sql, transitions
from django_nobroker.conf import QueueOptions
from django_nobroker.models import Job
from django_nobroker.transitions import settle
from django_nobroker.values.failures import Failure

ALIAS = "default"
LANE = "nobroker_job_lane"
ERROR = Failure("ValueError", "refused", "Traceback: refused")


def lanes():
    """Return the lanes with due jobs, those of lost leases last."""
    found = sql.dialect(connection).lanes(connection)
    return sorted((lane for lane in found if lane.due_in <= 0), key=lambda lane: lane.lease_losses)


def claim(lane, count, **kinds):
    """Lease jobs of a lane."""
    return transitions.lease(ALIAS, sql.ClaimQuery(lane, count, "plans", 60.0, **kinds))


def held(count):
    """Return jobs that are held, and lost ones if there are too few."""
    jobs = [job for lane in lanes() for job in claim(lane, 1 if lane.isolated else count)][:count]
    lost = range(10**9, 10**9 + count - len(jobs))
    return jobs + [Job(id=number, fence=1, attempts=1, max_attempts=5) for number in lost]


ENDINGS = {
    "ack": lambda job: settle.acked(job, '"a result"'),
    "forget": lambda job: settle.acked(job, forget=True),
    "retry": lambda job: settle.nacked(job, ERROR, 5.0),
    "bury": lambda job: settle.rejected(job, ERROR),
    "release": settle.released,
    "snooze": lambda job: settle.snoozed(job, 60.0),
    "postpone": lambda job: settle.postponed(job, ERROR, 60.0),
}


def any_ending(job):
    """Return a different outcome for each job, as in one batch of the completer."""
    return list(ENDINGS.values())[job.id % len(ENDINGS)](job)


def prune(**options):
    """Delete old jobs, with these options for one of the queues."""
    own = {"mail": QueueOptions(**options)} if options else {}
    return transitions.prune(ALIAS, QueueOptions(keep_dead=80_000.0), own)


def reap(queues, in_touch=1e9):
    """End leases that have expired; return how many."""
    return transitions.reap(ALIAS, lambda name: QueueOptions(), in_touch=in_touch, queues=queues)
