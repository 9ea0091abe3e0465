"""nobroker enqueue: one job from the command line, or many from a file, all or none."""

from __future__ import annotations

import shutil
import sys
import tempfile
from argparse import ArgumentParser
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO

from django.core.management.base import CommandError
from django.db import transaction
from django.utils import timezone

from django_nobroker import Queue, payloads, tasks
from django_nobroker.arguments import seconds_of
from django_nobroker.exceptions import QueueError
from django_nobroker.lines import in_a_line
from django_nobroker.management.base import Verb, counted
from django_nobroker.management.database import BAD_USAGE
from django_nobroker.management.files import Source
from django_nobroker.models import Job
from django_nobroker.tasks.signatures import check_arguments

# Jobs that are in memory at a time.
BATCH = 500
CSV = {".csv": True, ".tsv": True, ".jsonl": False, ".ndjson": False, ".json": False}
# A task's args and kwargs.
Arguments = tuple[list[Any], dict[str, Any]]
# The id of a job, its queue, and whether it is new.
Written = tuple[Any, str, bool]
# Writes jobs, one for each payload.
Write = Callable[[Sequence[Any]], Sequence[Written]]


class Command(Verb):
    """Read, check all of it, write."""

    help = (
        "Enqueues a job, or one for each line of a file. A file is JSON Lines, or CSV with a "
        "header, and all of its jobs are written or none."
    )
    done = "Nothing was enqueued."

    def add_options(self, parser: ArgumentParser) -> None:
        add = parser.add_argument
        add(
            "payload",
            nargs="?",
            help="The payload as JSON, or - for a job for each line of standard input.",
        )
        add("--file", help="Enqueue a job for each line or row of this file.")
        add("-q", "--queue", help="Default: the queue of the task, or 'default'.")
        add("--priority", type=int, help="From -100 to 100; higher ones run first. Default: 0.")
        add(
            "--delay",
            type=float,
            default=0.0,
            metavar="SECONDS",
            help="Run it after this time. Default: as soon as a worker is free.",
        )
        add(
            "--job-id",
            help="A key of your own. If the queue has a job with it, nothing is enqueued.",
        )
        add(
            "--task",
            metavar="PATH",
            help="Enqueue this task, such as shop.tasks.report. Lines of a file are its arguments.",
        )
        add(
            "--args",
            dest="task_args",
            metavar="JSON",
            help="The positional arguments of the task, as a list.",
        )
        add(
            "--kwargs",
            dest="task_kwargs",
            metavar="JSON",
            help="The keyword arguments of the task, as an object.",
        )
        add("--encoding", help="The encoding of the file. Default: found out, else UTF-8.")
        add(
            "--decimal",
            choices=(".", ","),
            metavar="SIGN",
            help="The decimal separator of the CSV file: '.' or ','. Default: found out.",
        )
        add(
            "--text",
            action="store_true",
            help="Enqueue the numbers of a CSV file as texts. Default: as numbers.",
        )

    def run(self, alias: str, options: dict[str, Any]) -> None:
        is_many = options["file"] is not None or options["payload"] == "-"
        self._check(options, is_many=is_many)
        if options["task"]:
            alias, write = self._task(alias, options)
        else:
            write = self._queue(alias, options)
        if is_many:
            self._enqueue_file(alias, options, write)
            return
        [(pk, queue, created)] = write([self._payload(options)])
        name = "a job" if pk is None else f"job {pk}"
        self.say(
            f"Enqueued {name} in queue {queue}."
            if created
            else f"Nothing was enqueued: {name} in queue {queue} has this key.",
            id=pk,
            queue=queue,
            created=created,
        )

    def _check(self, options: dict[str, Any], *, is_many: bool) -> None:
        """Refuse options that do not go together."""
        has_call = options["task_args"] is not None or options["task_kwargs"] is not None
        if options["file"] is not None and options["payload"] is not None:
            problem = "Give a payload or --file, not both."
        elif has_call and (is_many or not options["task"]):
            problem = "--args and --kwargs are for one task: give --task PATH, and no file."
        elif options["task"] and not is_many and options["payload"] is not None:
            problem = "A task has no payload: give its arguments with --args and --kwargs."
        elif not options["task"] and not is_many and options["payload"] is None:
            problem = "Give a payload, such as '{\"id\": 5}', or --file or --task."
        elif is_many and options["job_id"] is not None:
            problem = "--job-id is the key of one job: it cannot be that of a whole file."
        else:
            return
        raise CommandError(problem, returncode=BAD_USAGE)

    def _payload(self, options: dict[str, Any]) -> Any:
        """Return the payload, or the arguments of the task."""
        if not options["task"]:
            hint = "" if options["payload"][:1] in '{["' else " A text needs quotes: '\"text\"'."
            return decoded(options["payload"], "The payload", hint)
        args = decoded(options["task_args"] or "[]", "--args")
        kwargs = decoded(options["task_kwargs"] or "{}", "--kwargs")
        if not isinstance(args, list) or not isinstance(kwargs, dict):
            raise QueueError("--args takes a list, '[1, 2]', and --kwargs an object, '{\"a\": 1}'.")
        return args, kwargs

    # Writers

    def _queue(self, alias: str, options: dict[str, Any]) -> Write:
        queue = Queue(options["queue"] or "default", using=alias)
        terms = {"priority": options["priority"] or 0, "delay": options["delay"]}

        def write(values: Sequence[Any]) -> Sequence[Written]:
            if options["job_id"] is None:
                jobs = queue.enqueue_many(values, **terms)
            else:
                jobs = [queue.enqueue(values[0], job_id=options["job_id"], **terms)]
            return [(job.id, job.queue, job.created) for job in jobs]

        return write

    def _task(self, alias: str, options: dict[str, Any]) -> tuple[str, Write]:
        """Return the task's database alias, and a function that enqueues it."""
        if not tasks.SUPPORTED:
            raise CommandError("Tasks need Django 6.0 or newer.", returncode=BAD_USAGE)
        from django_nobroker.backend import NobrokerBackend

        from ...tasks.framework import InvalidTask

        task: Any = tasks.find(options["task"])
        backend = task.get_backend()
        if not isinstance(backend, NobrokerBackend):
            raise QueueError(
                f"{task.module_path} is a task of {task.backend!r}, not of this queue."
            )
        if options["database"] and backend.database != alias:
            raise QueueError(
                f"The jobs of {task.module_path} are in the database {backend.database!r}: leave "
                "out --database."
            )
        alias = backend.database
        chosen = {
            "queue_name": options["queue"],
            "priority": options["priority"],
            "job_id": options["job_id"],
        }
        chosen = {name: value for name, value in chosen.items() if value is not None}
        if options["delay"]:
            delay = seconds_of(options["delay"], "delay")
            chosen["run_after"] = timezone.now() + timedelta(seconds=delay)
        task = task.using(**chosen)
        key = options["job_id"]

        def write(calls: Sequence[Any]) -> Sequence[Written]:
            same = (
                Job.objects.using(alias).with_key(task.queue_name, key)
                if key
                else Job.objects.none()
            )
            before = {str(pk) for pk in same.values_list("pk", flat=True)}
            try:
                results = backend.enqueue_many(task, calls)
            except (TypeError, InvalidTask) as error:
                raise QueueError(str(error)) from None
            return [(result.id, task.queue_name, result.id not in before) for result in results]

        return alias, write

    def _calls(self, source: Source, path: str) -> Iterator[Arguments]:
        """Return the arguments on each line; raise QueueError for those that the task refuses."""
        task = tasks.find(path)
        for value in source:
            args, kwargs = call_of(value)
            try:
                check_arguments(task, args, kwargs)
            except TypeError as error:
                raise QueueError(f"Line {source.line}: {error}") from None
            yield args, kwargs

    # Files

    def _enqueue_file(self, alias: str, options: dict[str, Any], write: Write) -> None:
        with tempfile.TemporaryFile() as kept:
            source = Source(
                self._opened(options["file"], kept),
                is_csv=CSV.get(Path(options["file"] or "-").suffix.lower()),
                encoding=options["encoding"],
                decimal=options["decimal"],
                is_text=options["text"],
            )
            for note in source.notes:
                self.warn(in_a_line(note))
            values = self._calls(source, options["task"]) if options["task"] else iter(source)
            written = 0
            with self.progress(source.count) as tell, transaction.atomic(using=alias):
                while batch := list(islice(values, BATCH)):
                    write(batch)
                    written += len(batch)
                    tell(written)
        self.say(f"Enqueued {counted(written)}.", enqueued=written)

    def _opened(self, path: str | None, kept: BinaryIO) -> BinaryIO:
        """Return a file that can be read twice."""
        try:
            if path is not None and path != "-":
                with open(path, "rb") as file:
                    shutil.copyfileobj(file, kept)
            else:
                shutil.copyfileobj(sys.stdin.buffer, kept)
        except OSError as error:
            raise QueueError(f"The file cannot be read: {error}.") from None
        return kept


def decoded(text: str, name: str, hint: str = "") -> Any:
    """Decode a JSON argument; raise QueueError if it is invalid."""
    try:
        return payloads.decode(text, lambda: name)
    except ValueError as error:
        raise QueueError(f"{error}{hint}") from None


def call_of(value: Any) -> Arguments:
    """Return (args, kwargs) for a line: a list is positional, an object is keywords."""
    if isinstance(value, dict):
        return [], value
    return (value if isinstance(value, list) else [value]), {}
