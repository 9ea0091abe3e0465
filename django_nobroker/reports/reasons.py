"""Explains why a job has not finished yet, for its admin page and for `nobroker show`."""

from __future__ import annotations

from datetime import datetime

from django.utils.translation import gettext, ngettext
from django.utils.translation import gettext_lazy as _

from .. import conf
from ..models import Job
from . import figures
from .figures import Moment
from .waiting import MOST_AHEAD, Obstacle, Why, obstacles

MESSAGES = {
    Why.LEASED: _("Worker %(who)s holds the lease until %(when)s."),
    Why.EXPIRED: _(
        "The lease held by %(who)s expired on %(when)s. Another worker will recover the job."
    ),
    Why.UNKNOWN_TASK: _(
        "Workers have been unable to import %(task)s since %(when)s. Check that the code is "
        "deployed. The job becomes a dead letter if this lasts longer than %(grace)s."
    ),
    Why.DELAYED: _("Scheduled for %(when)s."),
    Why.PAUSED: _("Queue %(queue)s was paused on %(when)s."),
    Why.NO_WORKER: _("No running worker serves queue %(queue)s."),
    Why.NO_TASKS: _("Tasks require Django 6.0 or later, or django-nobroker[backport]."),
    Why.NO_HANDLER: _(
        "Queue %(queue)s has no HANDLER setting. Only a worker started with an explicit handler "
        "can run this job."
    ),
    Why.NEXT: _("This job is next in its queue and will start as soon as a worker is free."),
}


def reasons(job: Job, now: datetime) -> list[str]:
    """Return why a job is not running or not finished, the most obvious reason first."""
    return [explain(job, obstacle, now) for obstacle in obstacles(job, now)]


def explain(job: Job, obstacle: Obstacle, now: datetime) -> str:
    """Return the message for one obstacle."""
    if obstacle.why == Why.BLOCKED:
        return obstacle.detail
    when = Moment(obstacle.when or now, now)
    return _message(job, obstacle) % {
        "who": obstacle.who or gettext("(unknown)"),
        "when": f"{when} ({when.away})",
        "count": figures.number(
            min(obstacle.ahead, MOST_AHEAD), or_more=obstacle.ahead > MOST_AHEAD
        ),
        "queue": job.queue,
        "task": job.task,
        "attempt": job.attempts,
        "limit": job.max_attempts,
        "grace": figures.duration(conf.current().options(job.queue).unknown_grace),
    }


def _message(job: Job, obstacle: Obstacle) -> str:
    match obstacle.why:
        case Why.DELAYED if job.attempts:
            return gettext("Attempt %(attempt)s of %(limit)s failed. Next attempt: %(when)s.")
        case Why.PAUSED if obstacle.who:
            return gettext("Queue %(queue)s was paused by %(who)s on %(when)s.")
        case Why.BEHIND:
            return ngettext(
                "%(count)s job is ahead of this one in the queue.",
                "%(count)s jobs are ahead of this one in the queue.",
                obstacle.ahead,
            )
    return str(MESSAGES[obstacle.why])
