"""Workers and programs with manual leases take jobs. A lease is lost by waiting for too long."""

from django_nobroker import LeaseLost, Queue, log
from django_nobroker.testing import run_due
from tests.histories import project
from tests.histories.ledger import UNFINISHED, Moment
from tests.histories.project import DAY, HOOKS, LEASE, PERIOD, QUEUES
from tests.histories.promises import may_wait

from . import controls, handlers, operator, site
from .base import SOMETIMES, a_queue, action, jobs_in

# A consumer gives up after this many polls in a row without a job.
EMPTY_POLLS = 4


def _has_leases(history):
    return history.ledger.manual_runs()


def _a_lease(dice):
    return dice.choice(dice.ledger.manual_runs()).job.name


@action(
    "Queue.lease",
    needs=jobs_in(*UNFINISHED),
    weight=3,
    queue=a_queue("ready"),
    count=[1, 1, 2, 3],
    seconds=[DAY, DAY, 30],
)
def lease(history, queue=QUEUES[0], count=1, seconds=DAY):
    ledger = history.ledger
    polled_at = ledger.now
    jobs = history.queues[queue].lease(count, visibility_timeout=seconds)
    ledger.check(Moment.LEASE, jobs, count)
    ledger.observe()
    return [ledger.start(job, seconds, is_manual=True, polled_at=polled_at) for job in jobs]


@action("Queue.ack", needs=_has_leases, weight=2, who=_a_lease)
def ack(history, who=None):
    for run in history.ledger.manual_runs(who):
        _reply(history, run, Queue.ack)
        history.ledger.succeed(run)


@action("Queue.nack", needs=_has_leases, weight=2, who=_a_lease, delay=[None, 0, 0, 10])
def nack(history, who=None, delay=None):
    for run in history.ledger.manual_runs(who):
        _reply(history, run, Queue.nack, delay=delay)
        history.ledger.fail(run, run.job.backoff() if delay is None else delay)


@action("Queue.extend", needs=_has_leases, who=_a_lease)
def extend(history, who=None):
    for run in history.ledger.manual_runs(who):
        if _reply(history, run, Queue.extend, seconds=LEASE):
            run.expires_at = history.ledger.now + LEASE


@action("Queue.progress", needs=_has_leases, who=_a_lease)
def report_progress(history, who=None):
    for run in history.ledger.manual_runs(who):
        _reply(history, run, Queue.progress, fraction=0.5)


def _reply(history, run, method, **arguments):
    """Call a method of the queue with a lease; return whether that was accepted."""
    try:
        method(history.queues[run.job.options.queue], run.lease, **arguments)
    except LeaseLost:
        is_accepted = False
    else:
        is_accepted = True
    history.ledger.check(Moment.REPLY, run, is_accepted)
    return is_accepted


@action(
    needs=lambda history: history.ledger.find("ready") and not project.job_called.has_listeners(),
    weight=2,
    queue=lambda dice: dice.choice(["shop-*", dice.job("ready").options.queue]),
    meanwhile=[0, 0, 2, 6],
    stall=SOMETIMES,
)
def work(history, queue="shop-*", meanwhile=0, stall=False):
    """Run a worker until no job is due. It also recovers leases, and deletes old jobs.

    During its first job, it loses its lease if it stalls, and the next `meanwhile` actions happen.
    """
    if project.job_called.has_listeners():
        return
    ledger = history.ledger
    polled_at = ledger.now
    runs = []

    def run_job(lease, **kwargs):
        ledger.observe()
        run = ledger.start(lease, LEASE, is_manual=False, polled_at=polled_at)
        runs.append(run)
        # Other actions would become part of an atomic task's transaction.
        if run is runs[0] and "atomic" not in run.job.options.policy:
            if stall:
                history.clock.advance(LEASE)
                operator.recover(history)
            # They stand for other processes, so they must not count as the job's own calls.
            token = log.current.set(None)
            try:
                history.play(meanwhile)
            finally:
                log.current.reset(token)
        handlers.perform(ledger, run)

    project.job_called.connect(run_job)
    try:
        run_due(queue, project.handle)
    finally:
        project.job_called.disconnect(run_job)


@action(needs=jobs_in("ready"))
def drain(history):
    """Have free consumers finish every job that they can get. The rest need a reason to wait."""
    ledger = history.ledger
    _poll_until_idle(history)
    for job in ledger.find("ready"):
        ledger.check(Moment.WAIT, job)
    late = [job for job in ledger.find("ready") if not may_wait(ledger, job)]
    if late:
        # Tell a delay from a stuck job now, because a later action may free the job by chance.
        site.wait(history, 2 * PERIOD)
        _poll_until_idle(history)
    for job in late:
        ledger.check(Moment.LONG_WAIT, job)
    ledger.check(Moment.IDLE)


def _poll_until_idle(history):
    ledger = history.ledger
    empty_polls = 0
    while empty_polls < EMPTY_POLLS and ledger.find("ready") and not history.breach:
        site.wait(history)
        if _finish_due_jobs(history):
            empty_polls = 0
        elif all(may_wait(ledger, job) for job in ledger.find("ready")):
            break
        else:
            empty_polls += 1


def _finish_due_jobs(history):
    queues = [queue for queue in QUEUES if history.ledger.find("ready", who=queue)]
    runs = [run for queue in queues for run in lease(history, queue, count=9)]
    for run in runs:
        ack(history, run.job.name)
    history.ledger.observe()
    return runs


@action(weight=0, prune=SOMETIMES)
def finish(history, prune=False):
    """End every history: remove each reason to wait, until all jobs have ended."""
    ledger = history.ledger
    ack(history)
    ledger.observe()
    for key in list(ledger.paused_until):
        controls.resume(history, key)
    for job in ledger.find("ready"):
        if job.awaits_message:
            site.send(history, job.name, "at last")
    # Each pass ends a job, unless that waits for a rate.
    for _ in range(2 * len(ledger.find())):
        if history.breach or not ledger.find("ready", "dead"):
            break
        site.wait(history, 4 * PERIOD)
        drain(history)
        for job in ledger.find("dead"):
            operator.discard(history, job.name)
    ledger.check(Moment.END)
    if prune:
        Queue(HOOKS).purge()
        # Jobs, their tickets and their batches are each kept for up to a day.
        for _ in range(4):
            site.wait(history, DAY + 60)
            work(history)
        ledger.check(Moment.PRUNED)
