"""With `raise_errors=True`, a test sees the exception of a job as if it had called the job."""

from traceback import format_exception

from django.contrib.auth.models import Group
from django.db import IntegrityError
from django.test import TestCase, tag

from django_nobroker import Job, Queue, Reject, Retry, Snooze
from django_nobroker.exceptions import UnknownTask
from django_nobroker.models import WorkerProcess
from django_nobroker.testing import run_due, run_interrupted


def raising(error):
    def handler(job):
        raise error

    return handler


class RaiseErrorsTests(TestCase):
    @tag("lengthy")
    def test_attempt_is_settled_and_later_jobs_stay_untouched(self):
        for run in (run_due, run_interrupted):
            for error, state in [
                (KeyError(), "ready"),
                (Retry(delay=0), "ready"),
                (Reject(), "dead"),
            ]:
                with self.subTest(run=run.__name__, error=repr(error)):
                    Job.objects.all().delete()
                    Queue().enqueue_many([1, 2])
                    with self.assertRaises(type(error)) as caught:
                        run(handler=raising(error), raise_errors=True)
                    self.assertIs(caught.exception, error)
                    jobs = Job.objects.order_by("pk").values_list("state", "attempts")
                    self.assertEqual(list(jobs), [(state, 1), ("ready", 0)])
                    self.assertFalse(WorkerProcess.objects.exists())

    def test_error_and_its_cause_keep_their_tracebacks(self):
        async def wrapper(job):
            try:
                raising(KeyError())(job)
            except KeyError as error:
                raise ValueError from error

        Queue().enqueue(1)
        text = ""
        try:
            run_due(handler=wrapper, raise_errors=True)
        except ValueError as error:
            text = "".join(format_exception(error))
        self.assertIn("in handler", text)
        self.assertIn("raise ValueError from error", text)

    def test_database_error_leaves_the_test_transaction_usable(self):
        Queue().enqueue_many([1, 2])
        with self.assertRaises(IntegrityError):
            run_due(handler=lambda job: Group.objects.create(name="a"), raise_errors=True)
        self.assertEqual(Group.objects.count(), 1)

    def test_snooze_is_not_raised(self):
        Queue().enqueue(1)
        self.assertEqual(run_due(handler=raising(Snooze(600)), raise_errors=True).leased, 1)

    def test_task_that_cannot_be_imported_is_raised(self):
        Queue().enqueue({"args": [], "kwargs": {}})
        Job.objects.update(task="shop.removed.task", backend="default")
        with self.assertRaisesMessage(UnknownTask, "shop.removed.task"):
            run_due(raise_errors=True)
