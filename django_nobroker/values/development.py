"""Tells development from production, for refusals that a correct program could also meet."""

from __future__ import annotations

from django.conf import settings

from .. import compat, log


def is_development() -> bool:
    """Return whether this is a test, or DEBUG is on."""
    claimed = log.running_claim()
    # A test helper, such as run_due(), also works without Django's test runner.
    is_trial = claimed and getattr(claimed.job.checkpoints, "restarts_as_trial", False)
    return bool(settings.DEBUG or is_trial or compat.is_test_run())
