"""nobroker show: all that is known of a job, and why it is not running."""

from __future__ import annotations

import json
from argparse import ArgumentParser
from collections.abc import Iterator
from typing import Any

from django_nobroker import conf, masks, payloads
from django_nobroker.clock import Now
from django_nobroker.exceptions import SerializationError
from django_nobroker.lines import in_a_line
from django_nobroker.management.base import Verb, cell, plain
from django_nobroker.models import Job
from django_nobroker.reports import events, selection, waiting
from django_nobroker.reports.waiting import MOST_AHEAD, Obstacle, Why

# Characters of a payload, result or error that are shown; --json has all.
SHOWN = 4000
FIELDS = (
    "task",
    "job_id",
    "subject",
    "priority",
    "created_at",
    "available_at",
    "started_at",
    "finished_at",
    "leased_by",
    "lease_expires_at",
    "progress",
    "progress_note",
)
TEXTS = ("payload", "result", "error")
REASONS = {
    Why.LEASED: "It runs: leased by {who} until {when}.",
    Why.EXPIRED: "The lease of {who} expired at {when}. A worker will end it; so does "
    "`nobroker recover`.",
    Why.UNKNOWN_TASK: "No worker knows its task, since {when}: is the code deployed?",
    Why.DELAYED: "It is due at {when}.",
    Why.PAUSED: "Its queue is paused{by}, since {when}: `nobroker resume {queue}`.",
    Why.NO_WORKER: "No worker that is up serves queue {queue}.",
    Why.NO_TASKS: "It is a task, which needs Django 6.0.",
    Why.NO_HANDLER: "Queue {queue} has no HANDLER in the settings: only a worker that was started "
    "with a function runs its payloads.",
    Why.BEHIND: "It is behind {ahead} other jobs of its queue.",
    Why.NEXT: "It is the next of its queue.",
}


class Command(Verb):
    """Find, mask, print."""

    help = "Shows all that is known of a job, what happened to it, and why it is not running."

    def add_options(self, parser: ArgumentParser) -> None:
        parser.add_argument("id", metavar="ID", help="The id or key of the job.")
        parser.add_argument("-q", "--queue", help="The queue of the job, if several have this key.")
        parser.add_argument(
            "--secrets",
            action="store_true",
            help="Print secrets in payloads and errors. Default: they are masked.",
        )

    def run(self, alias: str, options: dict[str, Any]) -> None:
        [pk] = selection.named(alias, [options["id"]], options["queue"])
        job: Any = Job.objects.using(alias).annotate(now=Now()).get(pk=pk)
        known = described(job, with_secrets=options["secrets"])
        if options["json"]:
            self.stdout.write(json.dumps(known, default=plain))
            return
        for line in lines(known):
            self.stdout.write(line)


def described(job: Any, *, with_secrets: bool) -> dict[str, Any]:
    """Return all that is known of a job, without the secrets of its payload."""
    texts = JobTexts(job, with_secrets=with_secrets)
    attempts = events.attempts_of(job)
    return {
        "id": job.pk,
        "queue": job.queue,
        "state": job.state,
        "attempts": job.attempts,
        "max_attempts": job.max_attempts,
        **{name: getattr(job, name) for name in FIELDS},
        "progress_note": texts.text(job.progress_note),
        "payload": texts.value(job.payload_text),
        "result": texts.value(job.result),
        "error": texts.text(job.last_error),
        "why": [reason(job, found) for found in waiting.obstacles(job, job.now)],
        "events": [event._asdict() for event in events.of_job(job, attempts)],
        "failures": [
            {
                "attempt": attempt.number,
                "at": attempt.ended_at,
                "worker": attempt.worker,
                "message": texts.text(attempt.message),
                "traceback": texts.text(attempt.traceback),
            }
            for attempt in attempts
        ],
    }


class JobTexts:
    """The texts of a job, with the secrets of its payload masked."""

    def __init__(self, job: Job, *, with_secrets: bool) -> None:
        self._keys = () if with_secrets else conf.current().secret_keys
        self._words = masks.words_of(job.payload_text, self._keys)

    def value(self, text: str | None) -> Any:
        """Return the decoded and masked JSON, or the masked text if it is invalid."""
        if text is None or self._words is None or payloads.is_too_deep(text):
            return self.text(text)
        try:
            return masks.mask(payloads.decode(text), self._keys)
        except SerializationError:
            return self.text(text)

    def text(self, text: str | None) -> str | None:
        """Return the text with the payload's secrets masked."""
        if not text or not self._keys:
            return text
        return masks.MASK if self._words is None else masks.hide(text, self._words)


def reason(job: Job, found: Obstacle) -> str:
    """Return what keeps a job from running, as a sentence."""
    ahead = f"more than {MOST_AHEAD}" if found.ahead > MOST_AHEAD else found.ahead
    when = cell(found.when) or "an unknown time"
    by = f" by {found.who}" if found.who else ""
    return REASONS[found.why].format(
        who=found.who or "nobody known", when=when, by=by, queue=job.queue, ahead=ahead
    )


def lines(known: dict[str, Any]) -> Iterator[str]:
    """Yield the lines of the text output."""
    yield (
        f"Job {known['id']} in queue {known['queue']}: {known['state']}, "
        f"{known['attempts']} of {known['max_attempts']} attempts"
    )
    for name in FIELDS:
        if known[name] not in (None, ""):
            yield f"  {name.replace('_', ' '):<17} {cell(known[name])}"
    for name in TEXTS:
        if known[name] is not None:
            text = known[name] if name == "error" else json.dumps(known[name], ensure_ascii=False)
            yield from block(name, text)
    if known["why"]:
        yield from ("", "Why it is not done")
        yield from (f"  {in_a_line(text)}" for text in known["why"])
    yield from ("", "What happened")
    for event in known["events"]:
        more = "  ".join(filter(None, (event["worker"], event["error_class"])))
        yield f"  {cell(event['at'])}  {event['event']:<9}  {in_a_line(more)}".rstrip()
    if known["failures"]:
        last = known["failures"][-1]
        yield ""
        yield from block(f"Attempt {last['attempt']} failed", last["traceback"] or last["message"])


def block(title: str, text: str | None) -> Iterator[str]:
    """Return a text under its title: on the same line if it has only one."""
    shown = (text or "")[:SHOWN].rstrip("\n").split("\n")
    if len(text or "") > SHOWN:
        shown.append(f"… {len(text or '') - SHOWN:,} characters more, with --json")
    if len(shown) == 1:
        yield f"  {title:<17} {in_a_line(shown[0])}"
        return
    yield title
    yield from (f"  {in_a_line(line)}" for line in shown)
