"""The states that people see are the same in the admin and in the terminal."""

from django.contrib.auth.models import User
from django.test import tag
from django.urls import reverse

from django_nobroker.models import Job
from django_nobroker.reports.jobs.states import CONDITIONS, STATUS_FILTERS
from tests.support.commands import VerbCase, as_json, dead, nobroker
from tests.support.reports import COLUMNS, one_of_each

JOBS = reverse("admin:nobroker_job_changelist")


class StateTests(VerbCase):
    def setUp(self):
        super().setUp()
        self.ids = one_of_each()
        self.client.force_login(User.objects.create_superuser("root"))

    @tag("exhaustive")
    def test_every_status_has_the_same_label_in_admin_and_commands(self):
        for (status, pk), name in zip(self.ids.items(), STATUS_FILTERS, strict=True):
            with self.subTest(status):
                self.assertEqual(Job.objects.get(CONDITIONS[status]).pk, pk)
                self.assertRegex(nobroker("list"), rf'{pk} +{status} .*"to": "ann"')
                shown = nobroker("show", str(pk))
                self.assertIn(f": {status.title()}\n", shown)
                for url in (f"{JOBS}?state={name}", f"{JOBS}{pk}/change/"):
                    page = self.client.get(url)
                    self.assertContains(page, f'nobroker-is-{status}">{status.title()}<')
                    self.assertNotRegex(page.text + shown, r"\b(8999|9000)[-,]")

    @tag("exhaustive")
    def test_admin_and_command_filters_select_the_same_jobs(self):
        for name, statuses in {
            **{status: [status] for status in COLUMNS},
            "due": ["ready"],
            "waiting": ["ready", "scheduled", "retrying", "blocked"],
            "delayed": ["scheduled", "retrying"],
            "failing": ["retrying"],
            "leased": ["running"],
        }.items():
            with self.subTest(name):
                rows = as_json("list", "--state", name)
                self.assertCountEqual([row["status"] for row in rows], statuses)
                listed = self.client.get(JOBS, {"state": name}).context["cl"].result_list
                self.assertEqual(
                    [(job.pk, job.state) for job in listed],
                    [(row["id"], row["state"]) for row in rows],
                )

    def due(self):
        return {status for status, pk in self.ids.items() if Job.objects.due().filter(pk=pk)}

    def test_retry_by_id_makes_waiting_and_dead_jobs_due(self):
        self.assertEqual(as_json("retry", *map(str, self.ids.values()), "--yes"), {"retried": 4})
        self.assertEqual(self.due(), {"ready", "scheduled", "retrying", "dead", "cancelled"})
        self.assertEqual(Job.objects.get(pk=self.ids["retrying"]).attempts, 1)
        self.assertEqual(Job.objects.get(pk=self.ids["dead"]).attempts, 0)

    @tag("exhaustive", "locks")
    def test_retry_by_filter_defaults_to_retrying_jobs(self):
        self.refused("retry", "--yes")
        self.refused("retry", "nosuch", "--yes", code=1)
        self.assertIn("Run 1 job now?", self.refused("retry", "-q", "default"))
        nobroker("retry", "-q", "default", "--yes")
        self.assertEqual(self.due(), {"ready", "retrying"})
        nobroker("retry", "--state", "cancelled", "--yes")
        self.assertEqual(self.due(), {"ready", "retrying", "cancelled"})

    @tag("lengthy")
    def test_dlq_shows_the_error_message(self):
        dead(ValueError("card declined\nsecond line"), queue="pay")
        self.assertIn("ValueError: card declined\n", nobroker("dlq"))
        self.assertIn("card declined\n", nobroker("dlq", "--by-error"))
