"""In the commands and the admin, "ready" selects the jobs that `stats` shows as ready."""

import re
from io import StringIO

from django.contrib.auth.models import User
from django.test import tag
from django.urls import reverse

from django_nobroker import Job, Queue
from tests.support.commands import VerbCase, as_json, nobroker
from tests.support.rows import HOUR

TAGS = ["pages"]


class ReadyTests(VerbCase):
    def setUp(self):
        super().setUp()
        queue = Queue()
        retrying = queue.enqueue(1)
        queue.nack(queue.lease_one(), error="no luck", delay=0)
        self.ready = queue.enqueue(2)
        others = [retrying, queue.enqueue(3, delay=HOUR), queue.enqueue(4, after=self.ready)]
        self.selected = {
            "ready": {self.ready.pk},
            "untried": {self.ready.pk},
            "waiting": {job.pk for job in (self.ready, *others)},
        }

    @tag("lengthy")
    def test_list_and_admin_agree_with_stats(self):
        header, row = (line.split() for line in nobroker("stats").splitlines()[:2])
        self.assertEqual(row[header.index("ready")], "1")
        self.client.force_login(User.objects.create_superuser("root"))
        for state, ids in self.selected.items():
            with self.subTest(state):
                self.assertEqual({row["id"] for row in as_json("list", "--state", state)}, ids)
                page = self.client.get(reverse("admin:nobroker_job_changelist"), {"state": state})
                shown = re.findall(r"/job/(\d+)/change/", page.content.decode())
                self.assertEqual({*map(int, shown)}, ids)

    def test_purge_deletes_only_the_ready_job_and_names_the_other_filter(self):
        warnings = StringIO()
        nobroker("purge", "default", "--state", "ready", "--yes", stderr=warnings)
        left = set(Job.objects.values_list("pk", flat=True))
        self.assertEqual(left, self.selected["waiting"] - {self.ready.pk})
        self.assertIn("--state waiting", warnings.getvalue())
