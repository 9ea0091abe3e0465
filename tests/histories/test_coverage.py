"""Each verb, method, option and outcome takes part in the histories, or is listed here."""

import dataclasses
import inspect
from itertools import chain

from django.test import SimpleTestCase

import django_nobroker
from django_nobroker import Batch, Queue, outcomes
from django_nobroker.gates import Gates
from django_nobroker.management.commands import nobroker
from django_nobroker.models import JobQuerySet
from django_nobroker.policies import PolicyOptions
from tests.docs.pages import page
from tests.support.manual import public

from .actions import ACTIONS
from .actions.handlers import OUTCOMES
from .actions.site import OPTIONS
from .exemptions import EXEMPTIONS
from .project import POLICIES, charge
from .promises import PROMISES

# The verbs and methods that change no job.
HARMLESS = {
    "nobroker": "batches check health inspect list show stats workers",
    "Queue": "close dlq get list_jobs stats",
    "JobQuerySet": "about blocked dead delayed due expired for_write in_batch in_queue row_by_row "
    "settled skippable with_key",
    "Batch": "check_exists close exists progress",
}
CALLS_LEFT_OUT = {
    "nobroker work": "starts threads; run_due() runs the same worker without them",
    "nobroker bench": "starts processes",
    "nobroker adopt": "needs a second environment",
    "nobroker ukue": "moves jobs to and from files, where the ledger can't follow them",
    "nobroker schedules": "periodic jobs also read the time of day from the standard library",
    "JobQuerySet.update": "can write any column, which the ledger can't follow",
    "Queue.lease_one": "calls lease()",
    "Queue.enqueue_on_commit": "is an enqueue after the commit, and returns no job to follow",
}
OPTIONS_LEFT_OUT = {
    "timeout": "a worker without threads keeps no time limits",
    "typed": "only converts arguments",
    "pydantic": "only converts arguments and results",
    "backend": "needs a second backend",
    "forward_to": "needs a second backend",
}
# The options that a task gets for the histories' `queue` and `delay`.
SYNONYMS = {"queue_name", "run_after"}


def sync_methods(cls):
    methods = {name: getattr(cls, name) for name in public(cls)}
    return {
        f"{cls.__name__}.{name}"
        for name, method in methods.items()
        if inspect.isfunction(method) and not inspect.iscoroutinefunction(method)
    }


def keywords(function):
    parameters = inspect.signature(function).parameters.values()
    return {parameter.name for parameter in parameters if parameter.kind is parameter.KEYWORD_ONLY}


class CoverageTests(SimpleTestCase):
    def covered(self):
        return {name for action in ACTIONS.values() for name in action.covers}

    def test_each_verb_and_method_is_an_action_or_left_out(self):
        existing = {f"nobroker {verb}" for verb in nobroker.found()}
        existing.update(*map(sync_methods, (Queue, JobQuerySet, Batch)))
        harmless = [
            f"nobroker {name}" if owner == "nobroker" else f"{owner}.{name}"
            for owner, names in HARMLESS.items()
            for name in names.split()
        ]
        self.assertCountEqual(existing, [*self.covered(), *harmless, *CALLS_LEFT_OUT])

    def test_each_option_of_a_job_is_drawn_or_left_out(self):
        existing = keywords(Queue.enqueue) | keywords(charge.using)
        existing.update(field.name for field in dataclasses.fields(Gates))
        existing.update(PolicyOptions.__annotations__)
        used = {*OPTIONS, *SYNONYMS, *chain(*POLICIES.values())}
        self.assertCountEqual(existing - used, OPTIONS_LEFT_OUT)

    def test_each_outcome_is_drawn(self):
        classes = {cls.__name__ for cls in outcomes.HandlerOutcome.__subclasses__()}
        existing = classes.intersection(django_nobroker.__all__)
        self.assertIn("Snooze", existing)
        self.assertEqual(existing - OUTCOMES.keys(), set())

    def test_each_promise_and_exemption_cites_a_section_of_the_manual(self):
        for function in chain(*PROMISES.values(), EXEMPTIONS):
            with self.subTest(function.__name__):
                name, _, anchor = function.page.partition("#")
                self.assertIn(anchor, {"", *page(name).anchors})
