"""Which jobs are held back while others wait for their first shared connection."""

from contextlib import ExitStack

from django.test import SimpleTestCase

from django_nobroker.worker.connections.shared.newcomers import Newcomers


class NewcomersTests(SimpleTestCase):
    def setUp(self):
        self.newcomers = Newcomers(2)
        self.line = []

    def join_line(self, count):
        for _ in range(count):
            self.line.append(self.enterContext(ExitStack()))
            self.line[-1].enter_context(self.newcomers.in_line("report"))

    def test_only_jobs_of_a_task_with_too_many_in_line_are_held_back(self):
        self.join_line(2)
        self.assertIsNone(self.newcomers.start_event("report"))
        self.join_line(1)
        self.assertIsNotNone(self.newcomers.start_event("report"))
        self.assertIsNone(self.newcomers.start_event("mail"))

    def test_one_starts_for_each_that_leaves_a_short_line_and_all_after_the_last(self):
        self.join_line(4)
        turns = [self.newcomers.start_event("report") for _ in range(5)]
        for expected in (0, 1, 2, 5):
            self.line.pop().close()
            self.assertEqual([turn for turn in turns if turn.is_set()], turns[:expected])

    def test_new_job_does_not_pass_those_that_are_held_back(self):
        self.join_line(3)
        for _ in range(2):
            self.newcomers.start_event("report")
        self.line.pop().close()
        self.assertIsNotNone(self.newcomers.start_event("report"))
