"""Runs the verbs of `manage.py nobroker`."""

import io
import json
from io import StringIO

from django.core.management import CommandError, call_command
from django.test import TestCase

from django_nobroker import Queue
from tests.support.work import Quiet


def nobroker(*args, **options):
    """Run a verb here; return what it printed to standard output."""
    given = {"stdout": io.StringIO(), "stderr": io.StringIO(), **options}
    call_command("nobroker", *args, **given)
    return given["stdout"].getvalue()


def as_json(*args):
    return json.loads(nobroker(*args, "--json"))


def dead(error="no luck", queue="default", **terms):
    """Return a dead letter."""
    queue = Queue(queue)
    queue.enqueue({"n": 1}, max_attempts=1, priority=100, **terms)
    return queue.nack(queue.lease_one(), error=error)


class VerbCase(Quiet, TestCase):
    def refused(self, *args, code=2, **options):
        with self.assertRaises(CommandError) as caught:
            nobroker(*args, **options)
        self.assertEqual(caught.exception.returncode, code, caught.exception)
        return str(caught.exception)


def command(*args):
    out = StringIO()
    call_command("nobroker", *map(str, args), stdout=out)
    return " ".join(out.getvalue().split())
