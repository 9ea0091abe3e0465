"""What the verbs pause, throttle and resume share."""

from __future__ import annotations

import getpass
from argparse import ArgumentParser
from collections.abc import Callable, Sequence
from typing import Any

from django.core.management.base import CommandError

from django_nobroker import conf, tasks
from django_nobroker.exceptions import QueueError
from django_nobroker.integrations import adapters
from django_nobroker.models import UNFINISHED, Job, TaskTotal
from django_nobroker.reports import task_controls
from django_nobroker.reports.statistics import stats
from django_nobroker.tasks.databases import job_databases
from django_nobroker.values.failures import in_a_line

from .base import Verb, name_other_databases
from .database import require_database


class ControlVerb(Verb):
    """A verb that changes a task in every job database, or queues in one."""

    picks_databases = True

    def add_task(self, parser: ArgumentParser, *, required: bool = False) -> None:
        """Add the --task option."""
        parser.add_argument(
            "--task",
            metavar="PATH",
            required=required,
            help="The task's dotted path, or its Celery name. Applies to all queues and, without "
            "--database, to all job databases.",
        )

    def queues(self) -> list[str]:
        """Return the queues that were given; none if a task was given instead."""
        names = [conf.checked_queue_name(name) for name in self.options["queues"]]
        if bool(names) == (self.options["task"] is not None):
            raise QueueError("Give either the names of queues, or --task with the path of a task.")
        if names:
            name_other_databases(self, self.options)
        return names

    def change_task(self, alias: str, change: Callable[[str], Any]) -> list[Any]:
        """Return `change(alias)` for each database, and warn of where the task still runs."""
        aliases = [alias] if self.options["database"] else job_databases()
        for other in aliases[1:]:
            try:
                require_database(other)
            except CommandError as error:
                advice = f"Nothing was changed. To leave it out, add --database {alias}."
                raise CommandError(f"{error} {advice}", returncode=error.returncode) from error
        results = []
        for one in aliases:
            try:
                results.append(change(one))
            except QueueError as error:
                raise QueueError(f"{error}{_suggestion(one, self.options['task'])}") from error
            self.done = f"The task was changed only in: {', '.join(aliases[: len(results)])}."
        for caveat in task_controls.caveats(alias, self.options["task"]):
            self.warn(caveat)
        return results


def mistaken_tasks(alias: str, queues: Sequence[str]) -> dict[str, str]:
    """Return the task that each name stands for, if it names a task and no known queue."""
    return {
        name: in_a_line(task)
        for name in stats.unknown_queues(alias, queues)
        if (task := _task_named(alias, name))
    }


def _suggestion(alias: str, name: str) -> str:
    """Return a sentence with the full path of the task that a short name stands for, or ""."""
    path = _task_named(alias, name) if name.isprintable() else None
    if path is None or path == name:
        return ""
    return f" Did you mean --task {in_a_line(path)}?"


def _task_named(alias: str, name: str) -> str | None:
    if adapters.find(name) or tasks.find_or_none(name):
        return name
    jobs = Job.objects.using(alias).filter(state__in=UNFINISHED, task__endswith=name).order_by()
    counted = TaskTotal.objects.using(alias).filter(name__endswith=name)
    paths = {*jobs.values_list("task", flat=True).distinct()}
    paths.update(filter(task_controls.can_hold, counted.values_list("name", flat=True)))
    paths.update(task_controls.held_tasks(alias))
    return min((one for one in paths if f".{one}".endswith(f".{name}")), key=len, default=None)


def user() -> str:
    """Return the OS user name, or "" if there is none, as in some containers."""
    try:
        return getpass.getuser()[:190]
    except (ImportError, KeyError, OSError):
        return ""
