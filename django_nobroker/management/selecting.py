"""The options by which verbs choose jobs."""

from __future__ import annotations

from argparse import ArgumentParser, ArgumentTypeError
from typing import Any

from django_nobroker.models import JobQuerySet
from django_nobroker.reports import selection, states, stats

from .base import Verb


def add_filters(parser: ArgumentParser) -> None:
    """Add --queue, --task and --error."""
    parser.add_argument("-q", "--queue", help="Only jobs in this queue.")
    parser.add_argument("--task", metavar="PATH", help="Only jobs for this task.")
    parser.add_argument(
        "--error",
        metavar="CLASS",
        help="Filter by the class name of the last error (substring match).",
    )


def add_yes(parser: ArgumentParser) -> None:
    """Add --yes, for verbs that ask for confirmation."""
    parser.add_argument("--yes", action="store_true", help="Do not ask for confirmation.")


def select(alias: str, options: dict[str, Any], *, state: str | None = None) -> JobQuerySet:
    """Return the jobs that the options choose."""
    chosen = {name: options[name] for name in ("queue", "task", "error")}
    return selection.select(alias, state=state, **chosen)


def warn_of_unknown(verb: Verb, alias: str, *queues: str | None) -> None:
    """Warn of queues that no setting names and that have no jobs: they may be misspelt."""
    for name in stats.unknown_queues(alias, [name for name in queues if name is not None]):
        verb.warn(f"Queue {name} is not in NOBROKER['QUEUES'] and has no jobs. Check its name.")


def add_state(parser: ArgumentParser) -> None:
    """Add --state."""
    parser.add_argument(
        "--state",
        choices=states.FILTERS,
        metavar="STATE",
        help=f"Only jobs in this state: {', '.join(states.STATUS_FILTERS)}. Use 'ready' for all "
        "waiting jobs, whether or not they are due, and 'awaiting' for those that wait for a "
        "message.",
    )


def add_limit(parser: ArgumentParser, what: str) -> None:
    """Add --limit."""
    parser.add_argument(
        "--limit", type=number, default=50, metavar="N", help=f"List up to N {what}. Default: 50."
    )


def number(text: str) -> int:
    """Parse a positive integer, for argparse."""
    if not (text.isascii() and text.isdecimal() and 0 < int(text[:19]) < 2**62):
        raise ArgumentTypeError(f"{text!r:.80} must be a positive integer")
    return int(text)
