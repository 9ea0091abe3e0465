"""Combines the GATES of a queue with the options and arguments of new jobs.

A job loses a gate of its queue only if the key doesn't fit it, or if the project opts out.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby
from typing import Any

from ... import conf, log, sql
from ...exceptions import NobrokerError, QueueError
from ...gates import Gates, key_fields, unclear_gates
from ...values.development import is_development
from .keys import Keys


def runs(gates: Gates | None, new: sql.NewJobs, texts: list[str]) -> list[list[str]]:
    """Split payloads into consecutive groups to which the same gates of their queue apply."""
    options = conf.current().options(new.columns["queue"])
    if len(texts) < 2 or options.gates is None:
        return [texts]
    keys = Keys(new.columns)
    # Only a task can skip a key that doesn't fit. For any other job, that is an error.
    optional = [key for key in options.gates.keys if key_fields(key) and keys.task]
    own = gates if options.own_gates == "add" else None

    def applicable(text: str) -> Any:
        fitting = [_name(keys, key, text) is not None for key in optional]
        return fitting, own and _others(own, new, keys, text)

    return [list(run) for _, run in groupby(texts, applicable)]


def with_added(gates: Gates | None, new: sql.NewJobs, text: str) -> Gates | None:
    """Return a job's own gates with the limits and rates that OWN_GATES adds to them."""
    if gates is None or conf.current().options(new.columns["queue"]).own_gates != "add":
        return gates
    for name, others in _others(gates, new, Keys(new.columns), text).items():
        both: dict[str, Any] = {name: [*getattr(gates, f"{name}s"), *others]}
        gates = replace(gates, **both)
    return gates


def check(gates: Gates | None, new: sql.NewJobs, texts: Sequence[str]) -> None:
    """Raise QueueError if new jobs would drop a gate of their queue that fits them."""
    queue, task = new.columns["queue"], new.columns["task"]
    options = conf.current().options(queue)
    if options.gates is None:
        return
    # Gates that only turn options off are falsy.
    own, keys = Gates() if gates is None else gates, Keys(new.columns)
    if options.own_gates is None and (own.limits or own.rates) and is_development():
        for text in texts:
            if dropped := _others(own, new, keys, text):
                raise QueueError(unclear_gates(min(dropped), task or "The job", queue))
    # Don't refuse for a key without arguments: it also applies to the tasks of libraries, whose
    # calls the project can't change.
    key = options.gates.ordered or None
    if not task or own.ordered is not None or not key_fields(key):
        return
    conflict = _conflict_with_order(own, new)
    # Don't refuse inside a job in production: that job would fail at every attempt.
    may_refuse = log.running_claim() is None or is_development()
    if conflict and may_refuse and any(_name(keys, key, text) for text in texts):
        raise QueueError(
            f"{task} was not enqueued: queue {queue} has ordered in its GATES, which cannot be "
            f"combined with {conflict}. To run it outside that order, pass ordered=False."
        )


def _conflict_with_order(gates: Gates, new: sql.NewJobs) -> str | None:
    if new.delay > 0 or new.run_after is not None:
        return "delay or run_after"
    return next((name for name in ("unique", "after", "after_ended") if getattr(gates, name)), None)


def _others(gates: Gates, new: sql.NewJobs, keys: Keys, text: str) -> dict[str, list[Any]]:
    """Return the queue's limits and rates that a job would lose by having its own.

    Those whose key doesn't fit the job, or is also one of the job's own keys, are left out.
    """
    queue = new.columns["queue"]
    defaults = conf.current().options(queue).gates
    others: dict[str, list[Any]] = {}
    for name in ("limit", "rate"):
        own = {_name(keys, option.key, text) for option in getattr(gates, f"{name}s")}
        for option in getattr(defaults, f"{name}s", ()) if own else ():
            key = option.key or f"queue {queue}"
            if _name(keys, key, text) not in {None, *own}:
                others.setdefault(name, []).append(replace(option, key=key))
    return others


def _name(keys: Keys, key: str | None, text: str) -> str | None:
    """Return a key as it is filled in for a job, or None if it doesn't fit."""
    try:
        return keys.gate("limit", key, text)
    except NobrokerError:
        return None
