"""Admits blocked jobs before each claim. Sends no query unless some job has gates."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence

from ..clock import monotonic
from ..models import Job
from ..transitions.gates.gatekeeper import Gatekeeper
from .lanes import Lanes, PausedQueues
from .peers import Peers
from .runtime.connection import STATEMENT_ERRORS

logger = logging.getLogger("django_nobroker")

# Seconds until the next round after the database has refused one.
RETRY_AFTER = 5.0


class Admitter:
    """Runs a Gatekeeper on the claimer's thread, so that whatever wakes the worker wakes both."""

    def __init__(
        self, alias: str, paused: PausedQueues, lanes: Lanes, peers: Peers, wake: Callable[[], None]
    ) -> None:
        self._paused = paused
        self._lanes = lanes
        self._peers = peers
        self._wake = wake
        self._gatekeeper = Gatekeeper(alias)
        self._retry_at = 0.0
        self._gates_seen_at = -math.inf

    @property
    def has_gates(self) -> bool:
        """Whether any job has gates, by the latest reading of the controls or anything newer."""
        return self._paused.controls.has_gates or self._gates_seen_at > self._paused.read_at

    def note_gates(self) -> None:
        """Record that some job has gates. From any thread."""
        self._gates_seen_at = monotonic()

    @property
    def is_active(self) -> bool:
        """Whether any job has gates, and this worker may run rounds."""
        return self.has_gates and self._paused.refusal is None and monotonic() >= self._retry_at

    def admit(self) -> None:
        """Run one round, if it is needed."""
        if self.is_active:
            self._paused.renew()
        if not self.is_active:
            self._gatekeeper.due_at = 0.0
            return
        try:
            if self._gatekeeper.step(self._peers.count):
                self._lanes.expire()
        except STATEMENT_ERRORS as error:
            # Jobs without gates must go on. The error's text may show a whole row.
            self._retry_at = monotonic() + RETRY_AFTER
            logger.error("Blocked jobs could not be admitted: %s. Retrying.", type(error).__name__)

    def note_settled(self, jobs: Sequence[Job]) -> None:
        """Have the successors of these jobs admitted at once. Called on the completer's thread."""
        if self.has_gates or any(job.gated for job in jobs):
            self.note_gates()
            self._gatekeeper.note_settled(jobs)
            self._wake()

    def seconds_to_next(self) -> float:
        """Return the seconds until `admit` should be called again at the latest."""
        return max(self._gatekeeper.due_at - monotonic(), 0.0) if self.is_active else math.inf

    def has_work(self) -> bool:
        """Return whether a round might make a job due now. Call it after reading the lanes."""
        if not self.is_active and self._lanes.next_due() is not None:
            # A new blocked job may be hidden behind a delayed one.
            self._paused.renew(max_age=0.0)
        return self.is_active and self._gatekeeper.has_work()
