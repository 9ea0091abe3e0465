"""Why a job is not running, in sentences."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timedelta

from django.utils.translation import gettext as _
from django.utils.translation import ngettext_lazy

from .. import conf
from ..models import Job
from . import figures
from .figures import Moment
from .waiting import MOST_AHEAD, Obstacle, Why, obstacles


def reasons(job: Job, now: datetime) -> list[str]:
    """Return why a job is not running or not finished, the most obvious reason first."""
    return [SENTENCES[found.why](job, found, now) for found in obstacles(job, now)]


def _when(found: Obstacle, now: datetime) -> str:
    if found.when is None:
        return _("an unknown time")
    moment = Moment(found.when, now)
    return f"{moment} ({moment.away})"


def _leased(job: Job, found: Obstacle, now: datetime) -> str:
    params = {"who": found.who, "when": _when(found, now)}
    return _("Leased by %(who)s until %(when)s.") % params


def _expired(job: Job, found: Obstacle, now: datetime) -> str:
    params = {"who": found.who, "when": _when(found, now)}
    return (
        _(
            "The lease of %(who)s expired at %(when)s and was not renewed: a worker will end it, "
            "and the job is taken up again."
        )
        % params
    )


def _unknown_task(job: Job, found: Obstacle, now: datetime) -> str:
    grace = timedelta(seconds=conf.current().options(job.queue).unknown_grace)
    since = found.when or now
    params = {
        "task": job.task,
        "since": _when(found, now),
        "next": Moment(job.available_at, now),
        "end": Moment(min(since + grace, datetime.max.replace(tzinfo=since.tzinfo)), now),
    }
    return (
        _(
            "No worker that leased it knows the task %(task)s, since %(since)s. It is tried again "
            "at %(next)s, and is dead if that still fails after %(end)s."
        )
        % params
    )


def _delayed(job: Job, found: Obstacle, now: datetime) -> str:
    params = {"when": _when(found, now), "number": job.attempts, "most": job.max_attempts}
    if job.attempts > 0:
        return _("Attempt %(number)s of %(most)s failed; the next one is due at %(when)s.") % params
    return _("Delayed until %(when)s.") % params


def _paused(job: Job, found: Obstacle, now: datetime) -> str:
    params = {"queue": job.queue, "who": found.who, "when": _when(found, now)}
    if found.who:
        return _("Queue %(queue)s has been paused by %(who)s since %(when)s.") % params
    return _("Queue %(queue)s has been paused since %(when)s.") % params


def _no_worker(job: Job, found: Obstacle, now: datetime) -> str:
    return _("No worker that is up serves queue %(queue)s.") % {"queue": job.queue}


def _no_tasks(job: Job, found: Obstacle, now: datetime) -> str:
    return _("It is a task of Django's framework, which this Django does not have: it needs 6.0.")


def _no_handler(job: Job, found: Obstacle, now: datetime) -> str:
    return _(
        "The settings name no HANDLER for queue %(queue)s: only a worker that was started with a "
        "function of its own runs the job."
    ) % {"queue": job.queue}


def _behind(job: Job, found: Obstacle, now: datetime) -> str:
    if found.ahead > MOST_AHEAD:
        params = {"count": figures.number(MOST_AHEAD)}
        return _("Behind more than %(count)s jobs of its queue.") % params
    text = ngettext_lazy(
        "Behind one job of its queue.", "Behind %(count)s jobs of its queue.", "number"
    )
    return figures.counted(text, found.ahead)


def _next(job: Job, found: Obstacle, now: datetime) -> str:
    if job.lease_losses:
        return _(
            "The next of its queue. A worker was lost with it before, so it is leased alone, into "
            "a slot that is free."
        )
    return _("The next of its queue: it runs as soon as a worker has a free slot.")


SENTENCES: dict[Why, Callable[[Job, Obstacle, datetime], str]] = {
    Why.LEASED: _leased,
    Why.EXPIRED: _expired,
    Why.UNKNOWN_TASK: _unknown_task,
    Why.DELAYED: _delayed,
    Why.PAUSED: _paused,
    Why.NO_WORKER: _no_worker,
    Why.NO_TASKS: _no_tasks,
    Why.NO_HANDLER: _no_handler,
    Why.BEHIND: _behind,
    Why.NEXT: _next,
}
