"""Signals for the outcomes of jobs, and for the start and stop of workers.

Those of jobs are sent after the commit, by the class `Job`. They carry `job`: in a worker as it was
leased, so that `refresh_from_db()` shows its end. What a receiver raises is logged, and changes
nothing.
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

# Before a worker's first claim, and after its last outcome is saved. Both carry `worker`, whose
# class is the sender.
worker_started = Signal()
worker_stopped = Signal()
