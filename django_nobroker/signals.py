"""Signals for the outcomes of jobs. Each is sent after the commit.

The sender is the class `Job`. All carry `job`: in a worker as it was leased, so that
`refresh_from_db()` shows its end. What a receiver raises is logged, and changes nothing.
"""

from __future__ import annotations

from django.dispatch import Signal

# By the process that enqueued it, for each new job.
job_enqueued = Signal()
# The others are sent by the worker.
job_done = Signal()
# An attempt failed, with its `error`. For the last attempt `job_dead` follows.
job_failed = Signal()
job_dead = Signal()
# The handler finished after the job was reassigned or cancelled, so its outcome was ignored.
lease_lost = Signal()
