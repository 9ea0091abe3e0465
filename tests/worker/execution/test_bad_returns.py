"""What handlers return instead of having run."""

from django.test import TestCase, tag

from django_nobroker import Job, Queue, task
from tests.support.work import Quiet, fresh, states, work


@task
def yields():
    yield


@task
async def yields_async():
    yield


@task
def returns_generator():
    return (number for number in range(3))


class TaskTests(Quiet, TestCase):
    def error_of(self, task):
        result = task.enqueue()
        work()
        return Job.objects.get(pk=result.id, state="dead").last_error

    def test_task_with_yield_is_told_that_its_body_did_not_run(self):
        for generator in (yields, yields_async):
            self.assertIn("body didn't run. Remove `yield`", self.error_of(generator))

    def test_task_that_returns_a_generator_is_told_about_its_return_value(self):
        self.assertNotIn("didn't run", self.error_of(returns_generator))


@tag("exhaustive")
class ReturnTests(Quiet, TestCase):
    def test_return_value_of_a_handler_is_ignored(self):
        for value in (None, 5, object(), lambda: None, ValueError("returned"), {1: {2}}):
            job = Queue().enqueue(1)
            work(lambda job, value=value: value)
            with self.subTest(type(value).__name__):
                self.assertEqual(states(job), ["done"])

    def test_returned_coroutine_or_generator_kills_the_job(self):
        """A wrapper that is not async itself, or a yield: the work in it would never be done."""

        async def coroutine(job): ...

        def generator(job):
            yield

        async def async_generator(job):
            yield

        for handler in (lambda job: coroutine(job), generator, async_generator):
            job = Queue(max_attempts=1).enqueue(1)
            work(handler)
            with self.subTest(handler.__name__):
                self.assertEqual(states(job), ["dead"])
                self.assertRegex(fresh(job).last_error, "coroutine|generator")
