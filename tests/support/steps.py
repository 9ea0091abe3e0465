"""Resumable jobs that wait for messages."""

import io

from django.core.management import call_command
from django.test import TestCase

from django_nobroker import Queue
from django_nobroker.tasks.framework import task
from django_nobroker.testing import run_due
from tests.support.work import Quiet, fresh

IMMEDIATE = {"default": {"BACKEND": "django_nobroker.testing.ImmediateBackend"}}


@task(takes_context=True)
async def aapprove(context):
    return await context.job.areceive("approval")


class MessageTestCase(Quiet, TestCase):
    timeout = None

    def setUp(self):
        super().setUp()
        self.received = []

    def handler(self, job):
        self.received.append(job.receive("approval", self.timeout))

    def run_due(self, **options):
        return run_due(handler=self.handler, **options)

    def waiting(self, payload=None, **options):
        job = Queue().enqueue(payload, **options)
        self.run_due()
        return fresh(job)


def nobroker(*args):
    call_command("nobroker", *map(str, args), stdout=(out := io.StringIO()))
    return out.getvalue()
