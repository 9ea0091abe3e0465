"""The site enqueues jobs and sends them messages, and time passes."""

import json
from contextlib import nullcontext, suppress

from django.db import transaction

import django_nobroker
from django_nobroker import Batch, Queue
from tests.histories import project
from tests.histories.ledger import FAILED, UNFINISHED, BatchEntry, Entry, Moment, Request
from tests.histories.project import KEEP_DONE, SLOTS, TASKS, UNIQUES, Options

from .base import SOMETIMES, a_job, a_job_or_group, a_queue, action, jobs_in, nobroker, queryset
from .handlers import CHECKPOINTS, MESSAGE, OUTCOMES


def _a_name(dice):
    return f"job{dice.turn}"


def _a_text(dice):
    return f"text{dice.turn}"


def _some_parents(dice):
    batches = list(dice.ledger.batches)
    if batches and dice.random() < 0.3:
        return (batches[-1],)
    duplicates = [job.name for job in dice.ledger.find() if job.is_merged]
    if duplicates and dice.random() < 0.3:
        return (dice.choice(duplicates),)
    recent = [job.name for job in dice.ledger.find()][-6:]
    return tuple(dice.sample(recent, min(len(recent), dice.choice([1, 1, 2]))))


# The choices for each keyword argument of `enqueue`. Each is a feature.
OPTIONS = {
    "queue": project.QUEUES[1:],
    "task": ["mail", "mail", "book", None, None],
    "priority": [5, -5],
    "delay": [20, 300],
    "expires": [10, 100],
    "max_attempts": [1, 3],
    "job_id": [None, "x", "y"],
    "subject": project.SUBJECTS,
    "limit": lambda dice: dice.favorite([("limit:one",), ("limit:two",), (*project.LIMITS,)]),
    "rate": [(*project.RATES,)],
    "unique": lambda dice: dice.favorite(UNIQUES),
    "ordered": lambda dice: dice.favorite(project.ORDER_KEYS),
    "after": _some_parents,
    "after_ended": _some_parents,
    "batch": [True],
    "checkpoint": lambda dice: dice.favorite(CHECKPOINTS),
    "outcomes": lambda dice: tuple(dice.choices(list(OUTCOMES), k=dice.choice([1, 2]))),
    "count": [2, 2, 3],
    "rollback": SOMETIMES,
}
# The options that a job can't have together.
CONFLICTS = (
    ("after", "after_ended"),
    ("ordered", "after"),
    ("ordered", "after_ended"),
    ("ordered", "unique"),
    ("ordered", "delay"),
    ("unique", "batch"),
    ("job_id", "count"),
)


def _some_options(dice):
    options = {name: dice.draw(OPTIONS[name]) for name in OPTIONS if dice.uses(name)}
    for pair in CONFLICTS:
        if options.keys() >= set(pair):
            del options[dice.choice(pair)]
    if Options(unique=options.get("unique")).debounce:
        options.pop("delay", None)
    if options.get("task") == "book":
        options.pop("checkpoint", None)
    if "max_attempts" in options:
        options["task"] = None
    return options


class Rollback(Exception):
    pass


@action(
    "Queue.enqueue",
    "Queue.enqueue_many",
    needs=lambda history: True,
    weight=6,
    name=_a_name,
    given=_some_options,
)
def enqueue(history, name, count=1, rollback=False, **given):
    ledger = history.ledger
    options = Options(**given)
    if _is_job_id_of_other_task(ledger, options):
        return
    names = [name, *(f"{name}.{index}" for index in range(1, count))]
    awaited, parents = _find_parents(ledger, options.after + options.after_ended)
    with suppress(Rollback), transaction.atomic():
        with Batch() if options.batch else nullcontext() as batch:
            results = _insert(history, names, options, _keywords(options, awaited, batch))
        if rollback:
            raise Rollback
        ids = [int(result.id) for result in results]
        jobs = _record(ledger, ids, names, options, parents)
        if batch:
            ledger.batches[f"batch of {name}"] = BatchEntry(batch, jobs)


def _is_job_id_of_other_task(ledger, options):
    holder = ledger.holder_of(options)
    return holder and holder.options.task != options.task


def _find_parents(ledger, names):
    """Return the value for `after`, and the jobs that it stands for."""
    parents = [job for name in names for job in ledger.find(who=name)]
    if parents and names[0] in ledger.batches:
        return ledger.batches[names[0]]
    return [job.pk for job in parents], parents


def _keywords(options, awaited, batch):
    keywords = {
        "priority": options.priority,
        "expires": options.expires,
        "max_attempts": options.max_attempts,
        "job_id": options.job_id,
        "subject": options.subject,
        "limit": [SLOTS[key] for key in options.limit],
        "rate": [SLOTS[key] for key in options.rate],
        "unique": UNIQUES.get(options.unique),
        "ordered": options.ordered,
        "after" if options.after else "after_ended": awaited,
        "batch": batch,
    }
    return {name: value for name, value in keywords.items() if value}


def _insert(history, names, options, keywords):
    if options.task is None:
        queue = Queue(options.queue)
        payloads = [{"args": [name]} for name in names]
        if len(names) > 1:
            return queue.enqueue_many(payloads, delay=options.delay, **keywords)
        return [queue.enqueue(*payloads, delay=options.delay, **keywords)]
    run_after = history.clock.ahead(options.delay) if options.delay else None
    task = TASKS[options.task].using(queue_name=options.queue, run_after=run_after, **keywords)
    if len(names) > 1:
        return task.enqueue_many([([name], {}) for name in names])
    return [task.enqueue(*names)]


def _record(ledger, ids, names, options, parents=()):
    ledger.check(Moment.ENQUEUE, options, ids)
    holder = ledger.holder_of(options)
    for pk, name in zip(ids, names, strict=True):
        ledger.jobs.setdefault(pk, Entry(pk, name, options, parents, ledger.now))
    if holder and holder.pk not in ids:
        holder.is_replaced = True
        ledger.observe(Request("cancel", [holder]))
    return [ledger.jobs[pk] for pk in ids]


@action("nobroker enqueue", name=_a_name, queue=a_queue(), priority=[0, 5], delay=[0, 20])
def enqueue_by_hand(history, name, queue, priority=0, delay=0):
    flags = (f"--queue={queue}", f"--priority={priority}", f"--delay={delay}")
    printed = nobroker("enqueue", json.dumps({"args": [name]}), *flags)
    options = Options(queue=queue, task=None, priority=priority, delay=delay)
    _record(history.ledger, [printed["id"]], [name], options)


@action(weight=2, who=a_job_or_group("ready", "cancelled"), value=_a_text)
def send(history, who, value):
    ledger = history.ledger
    survivors = dict.fromkeys(job.survivor() for job in ledger.find(who=who))
    recipients = [job for job in survivors if job.takes_messages and not job.messages]
    count = django_nobroker.send(queryset(ledger, who), MESSAGE, value)
    for job in recipients:
        job.deliver({value}, ledger.now)
    counted = [job for job in recipients if job.state in UNFINISHED]
    ledger.observe(Request("send", counted, count=count))


@action("nobroker send", needs=jobs_in(*FAILED), who=a_job(*FAILED), value=_a_text)
def replace_message(history, who, value):
    for job in history.ledger.find(*FAILED, who=who):
        if job.takes_messages:
            nobroker("send", str(job.pk), MESSAGE, json.dumps(value), "--replace")
            job.messages.clear()
            job.deliver({value}, history.ledger.now)


@action(weight=3, seconds=[3, 3, 15, 35, 35, 35, 100, 250, KEEP_DONE + 60])
def wait(history, seconds=3):
    history.clock.advance(seconds)
