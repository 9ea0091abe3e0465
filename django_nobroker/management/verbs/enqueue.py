"""nobroker enqueue: one job from the command line, or many from a file, all or none."""

from __future__ import annotations

import json
import shlex
import sys
import tempfile
from argparse import ArgumentParser, ArgumentTypeError
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import timedelta
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any, BinaryIO

from django.conf import settings
from django.core.management.base import CommandError
from django.db import reset_queries, transaction
from django.utils import timezone
from django.utils.text import Truncator

from django_nobroker import Queue, tasks
from django_nobroker.exceptions import QueueError
from django_nobroker.management.base import Verb, counted
from django_nobroker.management.database import BAD_USAGE
from django_nobroker.management.files import EXTENSIONS, FORMATS, Source
from django_nobroker.management.files.annotations import format_hint, misfits, wanted_by
from django_nobroker.management.files.sheet import NO_SEPARATOR
from django_nobroker.management.files.text import copy
from django_nobroker.models import Job, WorkerProcess
from django_nobroker.output.texts import JobTexts
from django_nobroker.policies import policy_of
from django_nobroker.reports.statistics import stats
from django_nobroker.tasks import calls, typed
from django_nobroker.tasks.calls import check_arguments, signature_of
from django_nobroker.values import payloads
from django_nobroker.values.arguments import seconds_of
from django_nobroker.values.failures import in_a_line
from django_nobroker.values.keys import checked_key

# Payloads that --dry-run shows.
PREVIEW = 5
# A task's args and kwargs.
Arguments = tuple[list[Any], dict[str, Any]]
# The id of a job, its queue, and whether it is new.
Written = tuple[Any, str, bool]
# Writes jobs, one for each payload.
Write = Callable[[Sequence[Any]], Sequence[Written]]


class Command(Verb):
    """Validate all input, then write the jobs in one transaction."""

    help = (
        "Enqueues one job, or one for each row of a CSV, JSON or JSON Lines file. If any row "
        "is invalid, nothing is enqueued."
    )
    done = "Nothing was enqueued."
    picks_databases = True

    def add_options(self, parser: ArgumentParser) -> None:
        add = parser.add_argument
        add("payload", nargs="?", help="The payload as JSON, or - to read a file from stdin.")
        add("-q", "--queue", help="The queue. Default: the task's queue, or 'default'.")
        add("--priority", type=int, help="From -100 to 100. Higher runs first. Default: 0.")
        add("--delay", type=float, default=0.0, metavar="SECONDS", help="Wait before running.")
        add("--timeout", type=float, metavar="SECONDS", help="The time limit for each attempt.")
        add("--job-id", help="A unique key. Nothing is enqueued if the queue already has it.")
        add("--task", metavar="PATH", help="Enqueue this task. Rows of a file are its arguments.")
        add("--args", dest="task_args", metavar="JSON", help="The task's positional arguments.")
        add("--kwargs", dest="task_kwargs", metavar="JSON", help="The task's keyword arguments.")
        add("--dry-run", action="store_true", help="Validate and preview, but enqueue nothing.")
        self._add_file_options(parser.add_argument_group("files").add_argument)

    def _add_file_options(self, add: Callable[..., Any]) -> None:
        add("--file", help="Enqueue a job for each row of this file.")
        add("--format", choices=FORMATS, help="The file's format. Default: detected.")
        add("--encoding", help="The file's encoding. UTF-8 and UTF-16 are detected.")
        add(
            "--separator",
            type=separator,
            help="The CSV column separator: a character, 'tab', or 'none' for a single column.",
        )
        add("--header", type=int, metavar="LINE", help="The line number of the CSV header.")
        add(
            "--columns",
            type=lambda names: names.split(","),
            metavar="NAME,...",
            help="Column names for a CSV file without a header. With --header, they replace it.",
        )
        add("--totals", choices=("skip", "keep"), help="What to do with CSV rows such as 'Total'.")
        add("--decimal", choices=(".", ","), metavar="SIGN", help="The decimal separator: . or ,")
        add("--text", action="store_true", help="Keep all CSV values as text.")
        add(
            "--text-column",
            action="append",
            metavar="NAME",
            help="Keep this CSV column as text. Can be repeated.",
        )

    def run(self, alias: str, options: dict[str, Any]) -> None:
        is_many = options["file"] is not None or options["payload"] == "-"
        self._check(options, is_many=is_many)
        if options["task"]:
            alias, write = self._task(alias, options)
        else:
            write = self._queue(alias, options)
        if options["job_id"] is not None:
            checked_key(options["job_id"], "job_id")
        # Validates the options and writes nothing.
        write([])
        if options["queue"] not in (None, "default"):
            self._warn_if_unknown(alias, options["queue"])
        if is_many:
            self._enqueue_file(alias, options, write)
        elif options["dry_run"]:
            self._preview([self._payload(options)], {})
        else:
            [(pk, queue, created)] = write([self._payload(options)])
            job = f"a job in queue {queue}" if pk is None else f"job {pk} in queue {queue}"
            text = (
                f"Enqueued {job}."
                if created
                else f"Nothing was enqueued: {job} already has this key."
            )
            self.say(text, id=pk, queue=queue, created=created)

    def _warn_if_unknown(self, alias: str, queue: str) -> None:
        served = WorkerProcess.objects.using(alias).up().served()
        if queue not in stats.configured_queues() and not any(one.lists(queue) for one in served):
            self.warn(
                f"Queue {queue} is not in the settings, and no running worker lists it. Check the "
                "spelling."
            )

    def _preview(self, values: Iterable[Any], columns: dict[str, str]) -> None:
        """Read all values, then print the columns, the first payloads and the count."""
        values = iter(values)
        first = [self._masked(value) for value in islice(values, PREVIEW)]
        count = len(first) + sum(1 for _ in values)
        if not self.options["json"]:
            if columns:
                rows = [{"column": name, "type": kind} for name, kind in columns.items()]
                self.print_table(("column", "type"), rows, "")
                self.stdout.write("")
            for value in first:
                line = in_a_line(json.dumps(value, ensure_ascii=False))
                self.stdout.write(Truncator(line).chars(500))
        text = f"Would enqueue {counted(count)}. Nothing was written."
        self.say(text, enqueued=0, count=count, columns=columns, first=first)

    def _masked(self, value: Any) -> Any:
        task = self.options["task"] or ""
        text = calls.encoded(value[0], value[1], None).text if task else payloads.encode(value)
        return JobTexts(Job(task=task, backend="", payload_text=text)).payload_value

    def _check(self, options: dict[str, Any], *, is_many: bool) -> None:
        """Refuse options that do not go together."""
        has_call = options["task_args"] is not None or options["task_kwargs"] is not None
        if options["file"] is not None and options["payload"] is not None:
            problem = "Specify a payload or --file, not both."
        elif has_call and (is_many or not options["task"]):
            problem = "--args and --kwargs require --task and cannot be used with a file."
        elif options["task"] and not is_many and options["payload"] is not None:
            problem = "A task has no payload. Pass its arguments with --args and --kwargs."
        elif not options["task"] and not is_many and options["payload"] is None:
            problem = "Specify a payload, such as '{\"id\": 5}', or --file or --task."
        elif is_many and options["job_id"] is not None:
            problem = "--job-id identifies one job, so it cannot be used with a file."
        else:
            return
        raise CommandError(problem, returncode=BAD_USAGE)

    def _payload(self, options: dict[str, Any]) -> Any:
        """Return the payload, or the arguments of the task."""
        if not options["task"]:
            return decoded(options["payload"], "The payload", payload_hint(options["payload"]))
        args = decoded(options["task_args"] or "[]", "--args")
        kwargs = decoded(options["task_kwargs"] or "{}", "--kwargs")
        if not isinstance(args, list) or not isinstance(kwargs, dict):
            raise QueueError("--args takes a list, '[1, 2]', and --kwargs an object, '{\"a\": 1}'.")
        return checked_call(tasks.find(options["task"]), (args, kwargs))

    # Writers

    def _queue(self, alias: str, options: dict[str, Any]) -> Write:
        queue = Queue(options["queue"] or "default", using=alias)
        terms = {"priority": options["priority"] or 0, "delay": options["delay"]}
        terms["timeout"] = options["timeout"]

        def write(values: Sequence[Any]) -> Sequence[Written]:
            if options["job_id"] is None or not values:
                jobs = queue.enqueue_many(values, **terms)
            else:
                jobs = [queue.enqueue(one, job_id=options["job_id"], **terms) for one in values]
            return [(job.id, job.queue, job.created) for job in jobs]

        return write

    def _task(self, alias: str, options: dict[str, Any]) -> tuple[str, Write]:
        """Return the task's database alias, and a function that enqueues it."""
        if not tasks.SUPPORTED:
            raise CommandError(tasks.INSTALL_BACKPORT, returncode=BAD_USAGE)
        from django_nobroker.backend import NobrokerBackend
        from django_nobroker.tasks.framework import InvalidTask

        task: Any = tasks.find(options["task"])
        backend = task.get_backend()
        if not isinstance(backend, NobrokerBackend):
            raise QueueError(
                f"{task.module_path} uses the backend {task.backend!r}, not django-nobroker."
            )
        if options["database"] and backend.database != alias:
            raise QueueError(
                f"The jobs of {task.module_path} are in the database {backend.database!r}. Omit "
                "--database."
            )
        chosen = {
            "queue_name": options["queue"],
            "priority": options["priority"],
            "job_id": options["job_id"],
            "timeout": options["timeout"],
        }
        chosen = {name: value for name, value in chosen.items() if value is not None}
        if options["delay"]:
            delay = seconds_of(options["delay"], "delay")
            chosen["run_after"] = timezone.now() + timedelta(seconds=delay)
        try:
            return backend.database, partial(write_tasks, task.using(**chosen))
        except InvalidTask as error:
            raise QueueError(str(error)) from None

    def _calls(self, source: Source, path: str) -> Iterator[Arguments]:
        """Return the arguments on each line; raise QueueError for those that the task refuses."""
        task = tasks.find(path)
        # A CSV file has its own warnings, and Pydantic converts or refuses such values.
        unwarned = {} if source.sheet or policy_of(task.func).pydantic else wanted_by(task)
        advice_on_names = f" {source.sheet.advice_on_names}" if source.sheet else ""
        for value in source:
            prefix = f"Line {source.line}: "
            args, kwargs = checked_call(task, call_of(value), prefix, advice_on_names)
            for name, advice in misfits(unwarned, kwargs):
                self.warn(f"{prefix}{name!r} {advice}")
                del unwarned[name]
            yield args, kwargs

    # Files

    def _enqueue_file(self, alias: str, options: dict[str, Any], write: Write) -> None:
        task = tasks.find(options["task"]) if options["task"] else None
        with tempfile.TemporaryFile() as kept:
            source = Source(
                self._opened(options["file"], kept),
                extension=Path(options["file"] or "-").suffix,
                file_format=options["format"],
                encoding=options["encoding"],
                decimal=options["decimal"],
                is_text=options["text"],
                text_columns=options["text_column"] or (),
                separator=options["separator"],
                header=options["header"],
                columns=options["columns"],
                totals=options["totals"],
                expected=[*signature_of(task).parameters] if task else (),
                wanted=wanted_by(task) if task else {},
            )
            for note in source.notes:
                self.warn(in_a_line(note))
            values = self._calls(source, options["task"]) if options["task"] else iter(source)
            if source.sheet and source.sheet.has_extra_cell and source.count:
                values = self._warn_of_extra_cell(values)
            if options["dry_run"]:
                columns = source.sheet.columns if source.sheet else []
                self._preview(values, {one.name: one.type for one in columns if one.name})
                return
            written = 0
            with self.progress(source.count) as on_progress, transaction.atomic(using=alias):
                for batch in source.batches(values):
                    write(batch)
                    # With DEBUG, Django would keep every payload in its query log.
                    if settings.DEBUG:
                        reset_queries()
                    written += len(batch)
                    on_progress(written)
        self.say(f"Enqueued {counted(written)}.", enqueued=written)

    def _warn_of_extra_cell(self, values: Iterator[Any]) -> Iterator[Any]:
        """Show the first value, because an unquoted decimal comma looks the same. Return all."""
        first = next(values)
        self.warn(
            "Ignored the separator at the end of each row. Check that the values are in the right "
            f"columns. The first row is read as {self._masked(first)!r:.200}."
        )
        return chain([first], values)

    def _opened(self, path: str | None, kept: BinaryIO) -> BinaryIO:
        """Return a file that can be read twice."""
        try:
            if path is not None and path != "-":
                with open(path, "rb") as file:
                    copy(file, kept)
            else:
                copy(sys.stdin.buffer, kept)
        except OSError as error:
            raise QueueError(f"The file cannot be read: {error}.") from None
        return kept


def write_tasks(task: Any, arguments: Sequence[Arguments]) -> Sequence[Written]:
    """Enqueue a task once for each pair of args and kwargs."""
    from django_nobroker.tasks.framework import InvalidTask

    backend = task.get_backend()
    same = Job.objects.using(backend.database).with_key(task.queue_name, task.job_id)
    before = {str(pk) for pk in same.values_list("pk", flat=True)} if task.job_id else set()
    try:
        results = backend.enqueue_many(task, arguments)
    except (TypeError, InvalidTask) as error:
        raise QueueError(str(error)) from None
    return [(result.id, task.queue_name, result.id not in before) for result in results]


def checked_call(
    task: Any, arguments: Arguments, prefix: str = "", advice_on_names: str = ""
) -> Arguments:
    """Return the arguments; raise QueueError if the task does not accept them.

    `advice_on_names` is added if the arguments don't match the task's parameters.
    """
    try:
        check_arguments(task, *typed.dump(task, *arguments))
    except (TypeError, ValueError) as error:
        advice = advice_on_names if calls.mismatch(task, *arguments) else ""
        raise QueueError(f"{prefix}{error}{format_hint(task, error)}{advice}") from None
    return arguments


def separator(value: str) -> str:
    """Parse --separator."""
    character = {"tab": "\t", r"\t": "\t", "none": NO_SEPARATOR}.get(value, value)
    if len(character) != 1 or character in '"\r\n':
        raise ArgumentTypeError("must be one character, 'tab' or 'none'")
    return character


def payload_hint(text: str) -> str:
    """Return advice for a payload that isn't JSON."""
    if text[:1] in '{["':
        return ""
    if text.lower().endswith(tuple(EXTENSIONS)):
        return f" To enqueue the rows of a file, pass --file {shlex.quote(text):.255}."
    if tasks.is_path(text):
        return f" To enqueue a task, pass --task {text}."
    return (
        " To enqueue a task, pass --task and its dotted path. Strings must be quoted: '\"text\"'."
    )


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
