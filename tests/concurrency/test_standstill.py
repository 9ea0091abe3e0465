"""A worker of which a part hangs ends by itself, so that its supervisor starts another."""

from django.test import tag

from django_nobroker import Job

from .stage import ProcessTestCase


@tag("any-database")
class StandstillTests(ProcessTestCase):
    forks = False

    def sabotaged(self, fault, handler):
        module, path = (
            "tests.concurrency.programs.sabotage",
            f"tests.concurrency.programs.handlers:{handler}",
        )
        self.queue.enqueue({"effect": "one", "fail_first": True})
        return self.start("worker", "-m", module, fault, path)

    def test_hung_worker_exits_with_7_and_shows_where(self):
        said = self.sabotaged("stand_still", "do_nothing").wait(7)
        self.assertIn("nobroker-claimer has made no progress", said)
        self.assertIn("time.sleep(600)", said)
        self.assertNotIn("Traceback", said)

    def test_worker_exits_even_if_logging_hangs(self):
        said = self.sabotaged("hang_in_the_log", "effect_in_the_end").wait(7)
        self.assertIn("in emit", said)
        self.assertEqual(Job.objects.get().state, "leased")
