"""Each feature in each of `surroundings`. The arguments are the command of the worker."""

import sys
from functools import partial

import django
from celery import chord, group, uuid

from .running import outcome, run, scenario
from .scene import notes, wait_for
from .surroundings import AROUND, atomic_step, echo, log, record, step

# Where a call is in a transaction that never commits.
UNCOMMITTED = ("rolled_back", "broken", "left_open")


def continued(action, make):
    return outcome((make(action) | echo.s()).delay())


def chord_after(make):
    return outcome((make("return") | group(echo.s(), echo.s()) | echo.s()).delay())


def part(action, make):
    return outcome(chord([make(action), make("return")])(echo.s()))


def linked(action, option, make):
    topic = uuid()
    found = outcome(make(action).apply_async(**{option: record.si(topic)}))
    return found, wait_for(lambda: notes(topic))


def called(action, make):
    caller = make(action).set(task_id=uuid())
    outcome(chord([caller])(echo.s()))
    outcome(echo.delay(0))
    return notes(caller.id)


FEATURES = {
    "retry": ("`retry`", partial(continued, "retry")),
    "retry without throw": ("`retry`", partial(continued, "return retry")),
    "autoretry_for": ("`retry`", partial(continued, "autoretry")),
    "chain": ("Chains", partial(continued, "return")),
    "chord after a step": ("Chains", chord_after),
    "replace": ("Chains", partial(continued, "replace")),
    "replace with a group": ("Chains", partial(continued, "replace with group")),
    "part": ("Chains", partial(part, "return")),
    "retried part": ("Chains", partial(part, "retry")),
    "replaced part": ("Chains", partial(part, "replace with group")),
    "failed part": ("Chains", partial(part, "raise")),
    "link": ("Chains", partial(linked, "return", "link")),
    "link_error": ("Chains", partial(linked, "raise", "link_error")),
    "delay": ("`delay`", partial(called, "call")),
    "add_to_chord": ("Chains", partial(called, "add")),
}

for around in (*AROUND, "atomic base class"):
    make = partial((step if around in AROUND else atomic_step).s, around)
    for feature, (row, observe) in FEATURES.items():
        register = scenario(row, f"{feature}, {around}")
        if feature in ("delay", "add_to_chord") and around in UNCOMMITTED:
            register = scenario("Transactions", f"{feature}, {around}", celery=["ran"], bridge=[])
        register(partial(observe, make))


@scenario("Start-up")
def logging_after_dict_config():
    outcome(log.delay())
    return [line for line in notes("logged") if line.startswith("Shop")]


@scenario("`disable_existing_loggers`", celery=[], bridge=["Warehouse: empty."])
def existing_logger_after_dict_config():
    return [line for line in notes("logged") if line.startswith("Warehouse")]


if __name__ == "__main__":
    django.setup()
    run(*sys.argv[1:])
