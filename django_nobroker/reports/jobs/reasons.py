"""Why a job has not finished yet: everything in its way, the most obvious first.

It takes a few small queries, however many jobs there are.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import Enum, auto

from django.db import connections
from django.db.models import F
from django.utils.translation import gettext, ngettext
from django.utils.translation import gettext_lazy as _

from ... import conf, sql, tasks
from ...models import Job, QueueControl, State, WorkerProcess
from ...output.texts import JobTexts
from ...values.crashes import REPEATED_LOSSES, needs_own_turn
from .. import formatting, gates
from ..formatting import Moment
from ..presence import Presence
from ..task_controls import held_tasks, hold_of
from . import steps

# Up to this many jobs ahead of one are counted.
MOST_AHEAD = 1000
# A handler that runs for longer than 10 visibility timeouts is worth a warning.
LONG_RUN = 10


class WaitReason(Enum):
    """What keeps a job from running."""

    LEASED = auto()
    EXPIRED = auto()
    UNRENEWED = auto()
    UNKNOWN_TASK = auto()
    DELAYED = auto()
    BLOCKED = auto()
    MESSAGE = auto()
    PAUSED = auto()
    TASK_HELD = auto()
    NO_WORKER = auto()
    STOPPING = auto()
    NO_TASKS = auto()
    NO_HANDLER = auto()
    TAKES_TURNS = auto()
    BEHIND = auto()
    OTHER_QUEUES = auto()
    NEXT = auto()


@dataclass(frozen=True, slots=True)
class Wait:
    """One reason to wait, with its time, the person or worker, and the number of jobs ahead."""

    why: WaitReason
    when: datetime | None = None
    who: str = ""
    # Capped at MOST_AHEAD + 1.
    ahead: int = 0
    # For BLOCKED and TASK_HELD, the whole explanation; for MESSAGE and OTHER_QUEUES, the names.
    detail: str = ""
    # For BLOCKED, the explanation in parts.
    blockage: gates.Blockage | None = None
    # For PAUSED, the end of the pause, if it has one.
    until: datetime | None = None


def obstacles(job: Job, now: datetime) -> list[Wait]:
    """Return what keeps a job from running or from being finished; nothing for a settled job.

    `now` is the time of the job's database.
    """
    if job.state == State.LEASED:
        return _lease(job, now)
    if job.state != State.READY:
        return []
    found = _awaited(job, now) or [*_gate(job, now), *_delay(job, now)]
    presence = Presence(job._state.db or "")
    found = [*_task_hold(job), *found, *_pause(job), *_lacking(job, presence)]
    # Without a HANDLER setting, a worker started with an explicit handler may still run the job.
    if all(obstacle.why == WaitReason.NO_HANDLER for obstacle in found):
        found += [Wait(WaitReason.TAKES_TURNS)] if _takes_turns(job) else _turn(job, presence)
    return found


def runs_long(job: Job, now: datetime) -> bool:
    """Return whether a job has been leased for more than LONG_RUN visibility timeouts."""
    if job.state != State.LEASED or job.leased_at is None:
        return False
    limit = LONG_RUN * conf.current().options(job.queue).visibility_timeout
    return bool(now - job.leased_at > timedelta(seconds=limit))


def _takes_turns(job: Job) -> bool:
    """Return whether a worker of the job's queue runs a job that this one must not start beside."""
    if job.lease_losses < REPEATED_LOSSES:
        return False
    others = Job.objects.using(job._state.db).filter(state=State.LEASED, lease_losses__gt=0)
    if not needs_own_turn(job.lease_losses, job.attempts, job.max_attempts):
        others = others.filter(attempts__gte=F("max_attempts"))
    holders = others.order_by("lease_expires_at").values_list("leased_by", flat=True)[:MOST_AHEAD]
    workers = WorkerProcess.objects.using(job._state.db).filter(identity__in=set(holders))
    return any(one.serves(job.queue) for one in workers.up().served())


def _turn(job: Job, presence: Presence) -> list[Wait]:
    """Return the jobs and the queues that are ahead of a job that could run now."""
    connection = connections[presence.alias]
    has_rivals = all(one.position(job.queue) for one in presence.filters(job.queue))
    lanes = sql.dialect(connection).lanes(connection, None if has_rivals else [job.queue])
    ahead = sql.count_ahead(job, [one for one in lanes if one.queue == job.queue], MOST_AHEAD + 1)
    found = [Wait(WaitReason.BEHIND, ahead=ahead)] if ahead else []
    if busy := {one.queue for one in lanes if one.due_in <= 0 and one.queue != job.queue}:
        busy -= set(QueueControl.objects.using(presence.alias).values_list("queue", flat=True))
        if names := presence.served_before(job.queue, busy):
            found.append(Wait(WaitReason.OTHER_QUEUES, detail=", ".join(names[: gates.MOST_NAMED])))
    return found or [Wait(WaitReason.NEXT)]


def _lease(job: Job, now: datetime) -> list[Wait]:
    until = job.lease_expires_at
    if until is None or until > now:
        return [Wait(WaitReason.LEASED, when=until, who=job.leased_by)]
    presence = Presence(job._state.db or "")
    if job.leased_by in presence.identities or presence.is_silenced:
        return [Wait(WaitReason.UNRENEWED, when=until, who=job.leased_by)]
    found = [Wait(WaitReason.EXPIRED, when=until, who=job.leased_by)]
    return found if presence.serves(job.queue) else [*found, Wait(WaitReason.NO_WORKER)]


def _awaited(job: Job, now: datetime) -> list[Wait]:
    if job.due_at <= now or (step := steps.awaited(job)) is None:
        return []
    return [Wait(WaitReason.MESSAGE, when=step.wake_at, detail=JobTexts(job).text(step.name))]


def _gate(job: Job, now: datetime) -> list[Wait]:
    blockage = gates.why_blocked(job, now) if job.is_blocked else None
    if blockage is None:
        return []
    return [Wait(WaitReason.BLOCKED, detail=str(blockage), blockage=blockage)]


def _delay(job: Job, now: datetime) -> list[Wait]:
    if job.unknown_since is not None:
        return [Wait(WaitReason.UNKNOWN_TASK, when=job.unknown_since)]
    return [Wait(WaitReason.DELAYED, when=job.due_at)] if job.due_at > now else []


def _task_hold(job: Job) -> list[Wait]:
    hold = hold_of(job.task, held_tasks(job._state.db or "")) if job.task else None
    if hold is None or not (hold.is_paused or job.is_blocked):
        return []
    return [Wait(WaitReason.TASK_HELD, detail=hold.description)]


def _pause(job: Job) -> list[Wait]:
    pauses = QueueControl.objects.using(job._state.db).filter(queue=job.queue)
    return [
        Wait(WaitReason.PAUSED, when=pause.paused_at, who=pause.paused_by, until=pause.paused_until)
        for pause in pauses
    ]


def _lacking(job: Job, presence: Presence) -> list[Wait]:
    """Return what a job lacks to run at all: a worker, Django's tasks or a handler."""
    found = []
    if not presence.count(job.queue):
        found.append(Wait(WaitReason.NO_WORKER))
    elif presence.all_are_stopping(job.queue):
        found.append(Wait(WaitReason.STOPPING))
    if job.task and not tasks.can_run():
        found.append(Wait(WaitReason.NO_TASKS))
    elif not job.task and conf.current().lacks_handler(job.queue):
        found.append(Wait(WaitReason.NO_HANDLER))
    return found


MESSAGES = {
    WaitReason.LEASED: _("Worker %(who)s holds the lease until %(when)s."),
    WaitReason.EXPIRED: _(
        "The lease held by %(who)s expired on %(when)s. Another worker will recover the job."
    ),
    WaitReason.UNRENEWED: _(
        "Worker %(who)s is running, but has not renewed the lease, which ended on %(when)s. This "
        "is normal while the transaction of an atomic job is open."
    ),
    WaitReason.UNKNOWN_TASK: _(
        "Since %(when)s, workers have been unable to import %(task)s, or to call it with this "
        "job’s arguments. If the code is new, restart the workers. Otherwise, deploy code that "
        "can run it. The job becomes a dead letter if this lasts longer than %(grace)s."
    ),
    WaitReason.DELAYED: _("Scheduled for %(when)s."),
    WaitReason.MESSAGE: _("Waiting for the message “%(name)s”, with no timeout."),
    WaitReason.PAUSED: _("Queue %(queue)s was paused on %(when)s."),
    WaitReason.NO_WORKER: _("No running worker serves queue %(queue)s."),
    WaitReason.STOPPING: _("Every worker of queue %(queue)s is stopping, and starts no more jobs."),
    WaitReason.NO_TASKS: _("Tasks require Django 6.0 or later, or django-tasks 0.12 or later."),
    WaitReason.NO_HANDLER: _(
        "Queue %(queue)s has no HANDLER setting. Only a worker started with an explicit handler "
        "can run this job."
    ),
    WaitReason.TAKES_TURNS: _(
        "This job has lost several leases, so it may be crashing its workers. It is waiting for "
        "another job that has lost a lease to finish. To run it sooner, start another worker "
        "process."
    ),
    WaitReason.OTHER_QUEUES: _(
        "Every worker of queue %(queue)s first serves %(name)s, where jobs are due, unless it runs "
        "with --round-robin. To run this job sooner, start a worker for its queue."
    ),
    WaitReason.NEXT: _("This job is next in its queue and will start as soon as a worker is free."),
}


def explain(job: Job, obstacle: Wait, now: datetime) -> str:
    """Return the message for one obstacle."""
    if obstacle.why in (WaitReason.BLOCKED, WaitReason.TASK_HELD):
        return obstacle.detail
    when = Moment(obstacle.when or now, now)
    text = _message(job, obstacle) % {
        "who": obstacle.who or gettext("(unknown)"),
        "when": f"{when} ({when.away})",
        "count": formatting.number(
            min(obstacle.ahead, MOST_AHEAD), or_more=obstacle.ahead > MOST_AHEAD
        ),
        "queue": job.queue,
        "task": job.task,
        "name": obstacle.detail,
        "attempt": job.attempts,
        "limit": job.max_attempts,
        "grace": formatting.duration(conf.current().options(job.queue).unknown_grace),
    }
    if obstacle.until:
        text += " " + gettext("It resumes at %s.") % formatting.instant(obstacle.until)
    return text


def _message(job: Job, obstacle: Wait) -> str:
    match obstacle.why:
        case WaitReason.DELAYED if job.attempts:
            return gettext("Attempt %(attempt)s of %(limit)s failed. Next attempt: %(when)s.")
        case WaitReason.MESSAGE if obstacle.when:
            return gettext("Waiting for the message “%(name)s” until %(when)s.")
        case WaitReason.PAUSED if obstacle.who:
            return gettext("Queue %(queue)s was paused by %(who)s on %(when)s.")
        case WaitReason.BEHIND:
            return ngettext(
                "%(count)s job is ahead of this one in the queue.",
                "%(count)s jobs are ahead of this one in the queue.",
                obstacle.ahead,
            )
    return str(MESSAGES[obstacle.why])
