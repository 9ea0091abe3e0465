"""Installs a JobLogHandler, and reads what it has stored."""

import logging
from unittest import mock

from django_nobroker import Job, Queue, log
from django_nobroker.reports.jobs.logs import logs_of
from django_nobroker.testing import run_due

logger = logging.getLogger("shop.logged")


def store_logs(test, owner=logger):
    """Make a JobLogHandler the only handler of a logger until the test ends; return it."""
    test.enterContext(mock.patch.object(log, "_handlers", set()))
    test.enterContext(mock.patch.object(logging, "lastResort", None))
    handler = log.JobLogHandler()
    changes = {"handlers": [handler], "propagate": False, "disabled": False}
    test.enterContext(mock.patch.multiple(owner, **changes))
    test.addCleanup(owner.setLevel, owner.level)
    owner.setLevel(logging.DEBUG)
    return handler


def ran(handler, payload=1, **options):
    """Run a job to its end, with all its retries, and return it."""
    job = Queue().enqueue(payload, **options)
    run_due("default", handler, skip_delays=True)
    return Job.objects.get(pk=job.pk)


def messages(job):
    """Return the stored messages of each run of a job."""
    logs = logs_of(Job.objects.get(pk=job.id), with_secrets=True)
    return [[line.message for line in one.lines] for one in logs]
