"""Registers actions, draws their arguments, and chooses jobs for them."""

import inspect
import json
from collections.abc import Callable
from io import StringIO
from typing import NamedTuple

from django.core.management import call_command

from django_nobroker import Job
from django_nobroker.management.commands.nobroker import Command
from tests.histories.project import QUEUES, SUBJECTS, TASKS

ACTIONS = {}
SOMETIMES = (False, False, False, True)


class Call(NamedTuple):
    """An action with its arguments. A history is a list of these."""

    name: str
    arguments: dict

    def __str__(self):
        arguments = ", ".join(f"{name}={value!r}" for name, value in self.arguments.items())
        return f"{self.name}({arguments})"


class Action(NamedTuple):
    function: Callable
    covers: tuple[str, ...]
    needs: Callable
    weight: int
    choices: dict

    def draw(self, dice):
        """Return a call with random arguments, without those that have their default."""
        parameters = inspect.signature(self.function).parameters
        arguments = {}
        for name, choices in self.choices.items():
            value = dice.draw(choices)
            if parameters[name].kind is inspect.Parameter.VAR_KEYWORD:
                arguments.update(value)
            elif value != parameters[name].default:
                arguments[name] = value
        return Call(self.function.__name__, arguments)


def action(*covers, needs=None, weight=1, **choices):
    """Register a function that takes the history and some arguments.

    `covers` names the verbs and methods that it calls. It is drawn only if `needs(history)` is
    true, by default if a job exists. `choices` has a sequence of values for each argument, or a
    function that draws one from the `Dice`.
    """

    def register(function):
        ACTIONS[function.__name__] = Action(function, covers, needs or jobs_in(), weight, choices)
        return function

    return register


def jobs_in(*states):
    return lambda history: history.ledger.find(*states)


def a_job(*states):
    return lambda dice: dice.job(*states).name


def a_queue(*states):
    return lambda dice: dice.job(*states).options.queue


def a_group(*states):
    def draw(dice):
        job = dice.job(*states)
        batches = [name for name, batch in dice.ledger.batches.items() if job in batch.members]
        groups = (job.options.queue, job.options.task, job.options.subject, *batches)
        return dice.choice([group for group in groups if group])

    return draw


def a_job_or_group(*states):
    return lambda dice: dice.draw(dice.choice([a_job(*states), a_group(*states)]))


def queryset(ledger, who):
    """Return the jobs of a name in all states, so that the call has to leave out the wrong ones."""
    return Job.objects.filter(pk__in=[job.pk for job in ledger.find(who=who)])


def nobroker(*words, stderr=None):
    """Run a verb; return its JSON output."""
    command = Command()
    # With a command line, it builds the parser of one verb only.
    command.argv = ["manage.py", "nobroker", *words]
    stdout = StringIO()
    call_command(command, *words, "--json", stdout=stdout, stderr=stderr or StringIO())
    return json.loads(stdout.getvalue())


def ids(jobs):
    return [str(job.pk) for job in jobs]


def filter_option(ledger, group):
    """Return the option with which a verb chooses a group."""
    if group in QUEUES:
        return f"--queue={group}"
    if group in TASKS:
        return f"--task={TASKS[group].module_path}"
    if group in SUBJECTS:
        return f"--subject={group}"
    return f"--batch={ledger.batches[group].batch.id}"
