"""An exception that refuses assignments keeps its class, although contextlib assigns to it."""

from contextlib import contextmanager, nullcontext
from dataclasses import dataclass

from django.test import TransactionTestCase, override_settings, tag

from django_nobroker import Job, Queue, policy
from tests.support.work import Quiet, fresh, work

TAGS = ["runtime"]


@dataclass(frozen=True)
class Declined(Exception):
    code: int


@dataclass(frozen=True, slots=True)
class Slotted(Declined):
    pass


class Timing:
    @contextmanager
    def run(self, job):
        yield


def charge(job):
    raise Declined(51)


def charge_slotted(job):
    raise Slotted(51)


async def acharge(job):
    charge(job)


def in_step(job):
    job.step("charge", charge, job)


def in_call(job):
    job.remember("charge", charge, job)


def in_loop(job):
    with job.each(Job.objects.using("default")) as rows:
        for row in rows:
            charge(row)


async def in_async_step(job):
    await job.astep("charge", acharge, job)


async def in_async_call(job):
    await job.aremember("charge", acharge, job)


def in_own_block(job):
    with Timing().run(job):
        charge(job)


class FrozenErrorTests(Quiet, TransactionTestCase):
    def outcome(self, handler):
        job = Queue().enqueue(1)
        work(handler)
        job = fresh(job)
        return job.state, job.error_class.rpartition(".")[2]

    @tag("lengthy")
    def test_dead_on_matches(self):
        async def coroutine(job):
            charge(job)

        wrapped = override_settings(NOBROKER={"MIDDLEWARE": [f"{__name__}.Timing"]})
        cases = {
            "async": (policy(dead_on=Declined)(coroutine), nullcontext()),
            "atomic": (policy(dead_on=Declined, atomic=True)(lambda j: charge(j)), nullcontext()),
            "own block": (policy(dead_on=Declined)(lambda job: in_own_block(job)), nullcontext()),
            "middleware": (policy(dead_on=Declined)(lambda job: charge(job)), wrapped),
        }
        for name, (handler, settings) in cases.items():
            with self.subTest(name), settings:
                self.assertEqual(self.outcome(handler), ("dead", "Declined"))

    def test_class_with_slots_is_kept(self):
        handler = policy(dead_on=Declined, atomic=True)(lambda job: charge_slotted(job))
        self.assertEqual(self.outcome(handler), ("dead", "Slotted"))

    @tag("lengthy")
    def test_handler_catches_it_around_a_checkpoint(self):
        for function in (in_step, in_call, in_loop):

            def handler(job, function=function):
                with self.assertRaises(Declined) as caught:
                    function(job)
                self.assertIsNone(caught.exception.__context__)

            with self.subTest(function.__name__):
                self.assertEqual(self.outcome(handler), ("done", ""))

    @tag("lengthy")
    def test_async_handler_catches_it_around_a_checkpoint(self):
        for function in (in_async_step, in_async_call):

            async def handler(job, function=function):
                with self.assertRaises(Declined):
                    await function(job)

            with self.subTest(function.__name__):
                self.assertEqual(self.outcome(handler), ("done", ""))

    def test_handlers_own_assignment_is_reported(self):
        @policy(dead_on=Declined, atomic=True)
        def handler(job):
            try:
                charge(job)
            except Declined as error:
                error.code = 5

        self.assertEqual(self.outcome(handler), ("ready", "FrozenInstanceError"))
