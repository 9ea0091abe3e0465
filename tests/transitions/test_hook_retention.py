"""A dead job stays until its on_dead hook has had time to read it."""

from django.test import TestCase, override_settings

from django_nobroker import Job, Queue, Reject, conf, policy, transitions
from django_nobroker.db.clock import Ahead
from django_nobroker.testing import run_due
from tests.support.work import Quiet

TAGS = ["locks"]


def reject(job):
    raise Reject


@override_settings(NOBROKER={"KEEP_DEAD": 0})
class HookRetentionTests(Quiet, TestCase):
    def kept_after(self, seconds):
        Job.objects.filter(state="dead").update(finished_at=Ahead(-seconds))
        transitions.prune("default", conf.current().defaults, {})
        return [job.payload for job in Job.objects.dead()]

    def test_only_a_job_with_a_hook_is_kept_for_a_day(self):
        Queue("hooked").enqueue("with a hook")
        Queue("plain").enqueue("without")
        run_due("hooked", policy(on_dead="hooks")(lambda job: reject(job)))
        run_due("plain", reject)
        self.assertEqual(self.kept_after(3600), ["with a hook"])
        self.assertEqual(self.kept_after(86401), [])
