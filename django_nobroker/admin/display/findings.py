"""The rows of the overview: what is wrong, where, and since when."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlencode

from django.contrib.admin.utils import quote
from django.http import HttpRequest
from django.utils import timezone
from django.utils.formats import date_format
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from ...models import Attempt, TaskTotal
from ...models.membership import Among
from ...reports.figures import HOUR, clock, duration, number, percent, rate
from ...reports.health import backlogs, incidents
from ...reports.health.incidents import Incident
from ...reports.jobs.states import DUE
from ...reports.statistics.stats import QueueOverview
from .. import databases
from ..tasks import hidden_tasks, job_filters
from . import cells

if TYPE_CHECKING:
    from ..changelist.lists import JobListAdmin

# A failing task's error is looked for among the newest N failed attempts.
SAMPLE = 1000
# Up to N failing tasks are shown, and as many slow ones.
MOST_TASKS = 8


class Finding(NamedTuple):
    """A task or queue that needs attention. `style` is the status whose colour its label takes."""

    label: str
    style: str
    kind: str
    name: str
    figure: str
    detail: str
    began: datetime
    since: str


@dataclass
class Findings:
    """Formats the findings for one request."""

    pages: JobListAdmin
    request: HttpRequest
    now: datetime

    @cached_property
    def _incidents(self) -> list[list[Incident]]:
        """The failing tasks and the slow ones that this user may see."""
        hidden = hidden_tasks(self.pages, self.request)
        kinds = incidents.find(databases.current(), self.now)
        return [[one for one in found if one.task not in hidden] for found in kinds]

    @property
    def has_more(self) -> bool:
        """Whether `of_tasks` leaves some out."""
        return max(map(len, self._incidents)) > MOST_TASKS

    def of_tasks(self) -> Iterator[Finding]:
        """Yield the failing tasks, then the slow ones."""
        failing, slow = self._incidents
        errors = self._errors([one.task for one in failing[:MOST_TASKS]]) if failing else {}
        yield from (self._failing(one, errors.get(one.task, "")) for one in failing[:MOST_TASKS])
        yield from map(self._slow, slow[:MOST_TASKS])

    def of_failing_queues(self, queues: Sequence[QueueOverview]) -> Iterator[Finding]:
        """Yield the failing queues that no task explains. Jobs of HTTP workers have no task."""
        failing_tasks, _slow = self._incidents
        found = [(queue, one) for queue in queues if (one := incidents.of_queue(queue, self.now))]
        # The tasks' counters don't name a queue, so only the sums can be compared.
        unexplained = sum(one.during.failed for _queue, one in found)
        unexplained -= sum(one.failed_last_hour for one in failing_tasks)
        for queue, one in found:
            if unexplained >= one.during.failed / 2:
                url = self.jobs_url(queue=queue.queue, failed_since=one.since)
                name = cells.link(self._queue_url(queue), queue.queue)
                since = self._since(one.since, _("since %s"))
                since = _("for an hour or more") if one.is_older else since
                figure = cells.link(url, _failures(one))
                yield Finding(_("Failing"), "dead", _("Queue"), name, figure, "", one.since, since)

    def of_backlog(self, queue: QueueOverview, *, is_stalled: bool) -> Finding:
        """Return a queue's backlog, with how long it will take or why it isn't moving."""
        jobs, obstacle = queue.waiting, backlogs.obstacle(queue)
        url = self._queue_url(queue)
        text = ngettext("%s job is waiting", "%s jobs are waiting", jobs.due)
        if backlogs.is_capped(queue):
            text = ngettext("At least %s job is waiting", "At least %s jobs are waiting", jobs.due)
        if obstacle or is_stalled:
            detail = str(obstacle.label) if obstacle else _("The queue is stalled.")
        elif backlogs.is_held_up(queue):
            detail = cells.link(self.jobs_url(queue=queue.queue, state="running"), _running(queue))
        else:
            detail = cells.link(url, _estimate(queue))
        began = self.now - timedelta(seconds=jobs.seconds or 0)
        return Finding(
            _("Backlog"),
            "dead" if (obstacle or is_stalled) and not queue.control else "scheduled",
            _("Queue"),
            cells.link(url, queue.queue),
            cells.link(self.jobs_url(queue=queue.queue, state=DUE), text % number(jobs.due)),
            detail,
            began,
            self._since(began, _("since %s")),
        )

    def jobs_url(self, **filters: str | datetime) -> str:
        """Return the URL of a list of jobs."""
        texts = {k: v.isoformat() if isinstance(v, datetime) else v for k, v in filters.items()}
        return f"{self.pages.address('changelist')}?{urlencode(texts)}"

    def _failing(self, incident: Incident, error: str) -> Finding:
        text = _failures(incident)
        url = self.jobs_url(**job_filters(incident.task), failed_since=incident.since)
        url = "" if incident.task == TaskTotal.OTHERS else url
        return self._of_task(incident, _("Failing"), "dead", cells.link(url, text), error)

    def _slow(self, incident: Incident) -> Finding:
        before, after = (one.run_time(50) or 0 for one in (incident.before, incident.during))
        text = _("Median run time rose from %(before)s to %(after)s")
        text %= {"before": duration(before), "after": duration(after)}
        figure = cells.link(self._task_url(incident), text)
        return self._of_task(incident, _("Slower"), "retrying", figure, "")

    def _of_task(self, one: Incident, label: str, style: str, figure: str, detail: str) -> Finding:
        text = _("since %s") if one.is_exact else _("since about %s")
        since = _("for a day or more") if one.is_older else self._since(one.since, text)
        module, _dot, name = one.task.rpartition(".")
        kind = _("Task in %s") % module if module else _("Task")
        link = cells.link(self._task_url(one), name)
        return Finding(label, style, kind, link, figure, detail, one.since, since)

    def _task_url(self, incident: Incident) -> str:
        query = "?period=hour" if self.now - incident.since < timedelta(hours=1) else ""
        return self.pages.address("task", quote(incident.task)) + query

    def _queue_url(self, queue: QueueOverview) -> str:
        return self.pages.address("change", quote(queue.queue), model="queuecontrol")

    def _since(self, began: datetime, text: str) -> str:
        local = timezone.localtime(began)
        is_today = local.date() == timezone.localdate(self.now)
        time = clock(began) if is_today else date_format(local, "M j, H:i")
        age = _minutes((self.now - began).total_seconds())
        return cells.two_lines(text % time, _("%(time)s ago") % {"time": age})

    def _errors(self, tasks: Sequence[str]) -> dict[str, str]:
        """Return the newest error of each task, from a job that the user may see."""
        jobs = self.pages.get_queryset(self.request).order_by()
        newest: Any = Attempt.objects.using(jobs.db).order_by("-pk").values_list("job", flat=True)
        ids = list(newest[:SAMPLE])
        rows = jobs.filter(Among(ids)).exclude(error_class="").values_list("pk", "task", "queue")
        names = {pk: cells.task_or_handler(task, queue) for pk, task, queue in rows}
        chosen = {names[pk]: pk for pk in reversed(ids) if names.get(pk) in tasks}
        shown = self.pages.read(self.request, jobs.filter(pk__in=chosen.values()))
        return {names[job.pk]: cells.error(job) for job in shown}


def _failures(incident: Incident) -> str:
    counts = incident.during
    return ngettext(
        "%(failed)s of %(all)s attempt failed (%(share)s)",
        "%(failed)s of %(all)s attempts failed (%(share)s)",
        counts.attempts,
    ) % {
        "failed": number(counts.failed),
        "all": number(counts.attempts),
        "share": percent(counts.failure_rate),
    }


def _running(queue: QueueOverview) -> str:
    return ngettext(
        "%(count)s job has been running for %(time)s",
        "%(count)s jobs have been running for %(time)s or longer",
        queue.leased,
    ) % {"count": number(queue.leased), "time": _minutes(queue.shortest_run)}


def _estimate(queue: QueueOverview) -> str:
    if backlogs.has_just_begun(queue):
        return _("It is too early for an estimate.")
    if not (per_minute := backlogs.jobs_per_minute(queue)):
        return _("No job has finished lately.")
    params = {"time": _minutes(60 * queue.waiting.due / per_minute), "rate": rate(per_minute)}
    if backlogs.is_capped(queue):
        return _("At least %(time)s of work, at %(rate)s jobs a minute") % params
    return _("About %(time)s of work, at %(rate)s jobs a minute") % params


def _minutes(seconds: float) -> str:
    return _("%d min") % max(1, round(seconds / 60)) if seconds < HOUR else duration(seconds)
