"""The task that is measured. Imported in a measuring process only."""

from __future__ import annotations

from ...tasks.framework import task
from .workload import QUEUE


@task(queue_name=QUEUE)
def nothing() -> None:
    """Do nothing."""
