"""Plays actions on empty tables, until one breaks a promise."""

import itertools
import traceback
import uuid
from contextlib import contextmanager
from typing import NamedTuple
from unittest import mock

from django.apps import apps
from django.core.management.color import no_style
from django.db import connection, transaction

from django_nobroker import Queue
from django_nobroker.consuming.leasing import shared_gatekeeper
from django_nobroker.models import batches
from django_nobroker.transitions import notifications
from django_nobroker.worker.execution import atomic

from .actions import ACTIONS
from .clock import Endless
from .exemptions import EXEMPTIONS
from .ledger import Ledger, Moment
from .project import QUEUES
from .promises import PROMISES


class Breach(NamedTuple):
    # The name of the promise, or of an exception that no action expects.
    name: str
    details: str
    # The name of the known fault that explains it.
    exemption: str | None = None


class History:
    def __init__(self, clock, *, is_strict):
        self.clock = clock
        # A strict history ends at the breach of a mild promise too. Another notes it, and goes on.
        self.is_strict = is_strict
        self.mild_findings = set()
        self.ledger = Ledger(clock, self._check)
        self.queues = {name: Queue(name) for name in QUEUES}
        # The last cancellation that can be undone.
        self.cancellation = None
        self.played = []
        self.breach = None
        self._calls = iter(())

    @property
    def has_failed(self):
        return self.breach is not None and not self.breach.exemption

    def run(self, calls, last_call):
        self.clock.reset()
        _empty_tables()
        with _fresh_process():
            # Apart, so that the last call never happens during a job.
            for part in (calls, [last_call]):
                self._calls = iter(part)
                self.play()
        return self

    def play(self, count=None):
        """Play the next calls. A running job does this too, so that things happen meanwhile."""
        for call in itertools.islice(self._calls, count):
            if self.breach:
                return
            self.played.append(call)
            self.clock.advance()
            try:
                ACTIONS[call.name].function(self, **call.arguments)
                self.ledger.observe()
                self._check(Moment.TABLE)
                for job in self.ledger.find():
                    self._check(Moment.ROW, job)
            except (Exception, Endless) as error:
                self.breach = self.breach or Breach(type(error).__name__, traceback.format_exc())

    def _check(self, moment, *subjects):
        """Note the first breach. If it were raised, a worker would take it for the job's error."""
        for promise in PROMISES[moment]:
            if self.breach:
                return
            try:
                promise(self.ledger, *subjects)
            except AssertionError as error:
                if promise.is_mild and not self.is_strict:
                    self.mild_findings.add(promise.__name__)
                    continue
                facts = "; ".join(map(str, (*subjects, *error.args)))
                exemption = self._find_exemption(promise, subjects)
                self.breach = Breach(promise.__name__, f"{facts}. See {promise.page}", exemption)

    def _find_exemption(self, promise, subjects):
        for exemption in EXEMPTIONS:
            if promise in exemption.promises and exemption(self.ledger, *subjects):
                return exemption.__name__
        return None


def _empty_tables():
    tables = {model._meta.db_table for model in apps.get_app_config("nobroker").get_models()}
    # IDs decide the order of sets, and the names of some gates.
    sequences = [{"table": table, "column": "id"} for table in ("nobroker_job", "nobroker_ticket")]
    with connection.cursor() as cursor:
        with transaction.atomic():
            for table in sorted(tables - {"nobroker_meta"}):
                cursor.execute(f"DELETE FROM {table}")
        for statement in connection.ops.sequence_reset_by_name_sql(no_style(), sequences):
            cursor.execute(statement)


@contextmanager
def _fresh_process():
    """Keep the times that the package remembers from other histories and tests. Number batches."""
    batch_ids = (uuid.UUID(int=number) for number in itertools.count(1))
    shared_gatekeeper.cache_clear()
    try:
        with (
            mock.patch.object(notifications, "_sent_at", {}),
            mock.patch.object(atomic, "_gaps", atomic._Gaps()),
            mock.patch.object(batches, "uuid", **{"uuid4.side_effect": batch_ids}),
        ):
            yield
    finally:
        shared_gatekeeper.cache_clear()
