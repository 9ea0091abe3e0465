"""The tasks that the reference defines without running them do what it says."""

from unittest import mock, skipUnless
from urllib.error import HTTPError

from django.contrib.auth.models import User
from django.test import TestCase, tag
from django.utils import translation

from django_nobroker import Job, Queue
from django_nobroker.tasks import SUPPORTED
from django_nobroker.testing import run_due, run_interrupted

from .pages import page
from .play import Play


@tag("any-database")
@skipUnless(SUPPORTED, "The examples need Django's task framework.")
class ExampleTests(TestCase):
    def load(self, name, module="shop.tasks"):
        play = self.enterContext(Play(page(f"docs/reference/{name}.md"), self)).run()
        Job.objects.all().delete()
        return play.modules[module]

    def test_resumed_trial_creates_one_account_and_deactivates_it(self):
        self.load("steps").run_trial.enqueue("bob")
        run_interrupted(raise_errors=True)
        self.assertFalse(User.objects.get().is_active)

    def test_loop_changes_the_rows(self):
        User.objects.create_user("bob", "BOB@example.org")
        self.load("steps").lowercase_emails.enqueue()
        run_due(raise_errors=True)
        self.assertEqual(User.objects.get().email, "bob@example.org")

    def test_status_code_decides_the_outcome(self):
        tasks = self.load("policy")
        for code, expected in {404: ("dead", 1), 429: ("ready", 0), 503: ("ready", 1)}.items():
            error = HTTPError("url", code, "Refused", {}, None)
            self.addCleanup(error.close)
            with self.subTest(code), mock.patch.object(tasks, "urlopen", side_effect=error):
                result = tasks.ping_supplier.enqueue("url")
                self.assertEqual(run_due().leased, 1)
                job = Job.objects.get(id=result.id)
                self.assertEqual((job.state, job.attempts), expected)

    def test_middleware_restores_the_language(self):
        self.load("middleware", "shop.middleware")
        seen = []
        with self.settings(NOBROKER={"MIDDLEWARE": ["shop.middleware.LanguageMiddleware"]}):
            with translation.override("de"):
                Queue().enqueue({})
            run_due(handler=lambda job: seen.append(translation.get_language()))
        self.assertEqual(seen, ["de"])

    def test_example_of_assertions_passes(self):
        self.load("testing", "shop.tests").GreetingTests().test_greeting_is_enqueued()
