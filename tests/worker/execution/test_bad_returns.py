"""What handlers return instead of having run."""

from django.test import TestCase

from django_nobroker import Queue
from tests.support.work import Quiet, fresh, states, work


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
