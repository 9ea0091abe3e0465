"""Warns about an argument that is accepted, but cannot have the effect that its caller expects.

Such values in the settings are reported by system checks instead.
"""

from __future__ import annotations

import inspect
import warnings


def warn(message: str) -> None:
    """Issue a RuntimeWarning at the project's own line, so that Python shows it once per line."""
    frame, level = inspect.currentframe(), 1
    while frame and frame.f_globals.get("__name__", "").startswith(("django.", "django_nobroker.")):
        frame, level = frame.f_back, level + 1
    warnings.warn(message, RuntimeWarning, stacklevel=level)
