"""Why a measurement could not be made, or was not finished."""

from __future__ import annotations

import signal

from ...exceptions import NobrokerError


class BenchError(NobrokerError):
    """The base class of benchmark errors."""


class Refused(BenchError):
    """The settings, the kind of database or a missing permission rule out a benchmark."""


class Unreachable(BenchError):
    """The database server does not answer."""


class MeasurementFailed(BenchError):
    """A measurement failed, or its database could not be dropped."""


class Interrupted(BenchError):
    """A signal interrupted the benchmark."""

    def __init__(self, number: int) -> None:
        super().__init__(
            f"Interrupted by {signal.Signals(number).name}; the temporary database was dropped."
        )
        self.number = number
