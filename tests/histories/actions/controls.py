"""An operator holds back a queue, a task, or the key of a limit or rate."""

import math

from django_nobroker import Queue, transitions
from tests.histories.ledger import UNFINISHED
from tests.histories.project import QUEUES, SLOTS, TASKS

from .base import SOMETIMES, action, filter_option, nobroker


def _a_key(dice):
    options = dice.job(*UNFINISHED).options
    return dice.choice([options.queue, options.task or "charge", *options.slots])


def _is_known(ledger, key):
    """Return whether a key can be changed. A slot's key exists only once a job has used it."""
    return key in ledger.controlled_at or any(
        key in job.options.keys for job in ledger.find(*UNFINISHED)
    )


@action("Queue.pause", "nobroker pause", key=_a_key, seconds=[None, 40], terminal=SOMETIMES)
def pause(history, key, seconds=None, terminal=False):
    ledger = history.ledger
    if not _is_known(ledger, key):
        return
    if key in QUEUES:
        Queue(key).pause()
        seconds = None
    elif key in SLOTS:
        transitions.pause_key("default", key, seconds)
    elif terminal and seconds:
        nobroker("pause", filter_option(ledger, key), f"--for={seconds}")
    else:
        transitions.pause_task("default", TASKS[key], seconds)
    ledger.pause(key, seconds or math.inf)


@action(
    "Queue.resume",
    "nobroker resume",
    needs=lambda history: history.ledger.paused_until,
    key=lambda dice: dice.choice(list(dice.ledger.paused_until)),
    terminal=SOMETIMES,
)
def resume(history, key, terminal=False):
    ledger = history.ledger
    if ledger.paused_until.pop(key, None) is None:
        return
    if key in QUEUES:
        Queue(key).resume()
    elif key in SLOTS:
        transitions.resume_key("default", key)
    elif terminal:
        nobroker("resume", filter_option(ledger, key))
    else:
        transitions.resume_task("default", TASKS[key])
    if key in TASKS:
        ledger.capacities.pop(key, None)
    ledger.resumed_at[key] = ledger.now


@action(
    "nobroker throttle",
    task=lambda dice: dice.job(*UNFINISHED).options.task or "charge",
    count=[1, 1, 2],
    terminal=SOMETIMES,
)
def throttle(history, task, count=1, terminal=False):
    ledger = history.ledger
    if terminal:
        nobroker("throttle", filter_option(ledger, task), str(count))
    else:
        transitions.throttle_task("default", TASKS[task], count)
    ledger.capacities[task] = count
    # A throttle ends a pause.
    ledger.pause(task, 0)


@action(
    "nobroker keys",
    needs=lambda history: _known_slots(history.ledger),
    key=lambda dice: dice.choice(_known_slots(dice.ledger)),
    count=[None, 1, 1, 3],
)
def resize(history, key, count=None):
    ledger = history.ledger
    if not _is_known(ledger, key):
        return
    if count is None:
        nobroker("keys", "--reset", key)
    else:
        transitions.resize_key("default", key, count)
    ledger.capacities[key] = count or SLOTS[key].count
    ledger.controlled_at[key] = ledger.now


def _known_slots(ledger):
    return [key for key in SLOTS if _is_known(ledger, key)]
