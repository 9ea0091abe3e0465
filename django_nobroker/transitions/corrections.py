"""Corrects the payload of a job, unless the job has changed since it was read.

A secret that is removed from the payload is removed from the job's errors and logs too: they are
masked by the secrets in the payload, and would show it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from django.db import transaction

from .. import conf
from ..masking.redaction import Redactor
from ..models import Attempt, Job, Step
from ..tasks.secrets import secret_positions
from ..values import metadata
from . import logs
from .conflicts import retry_on_conflict
from .operate import edit, requeue

# The columns that must be unchanged since the job was read.
SEEN = ("state", "fence", "payload_text")


def correct(
    job: Job,
    payload_text: str,
    *,
    retry: bool = False,
    restart: bool = False,
    timeout: float | None = None,
    witness: Callable[[], None] = lambda: None,
) -> bool:
    """Replace the payload of a ready or dead job; with `retry`, let it run now.

    `restart` deletes the job's checkpoints and messages, which may stem from the old payload.
    `timeout` replaces its own time limit, and 0 removes it.

    Returns False, and changes nothing, if the row has changed since this instance was read: by
    another person, or by a worker that leased it. `witness` is called in the same transaction.
    Raises SerializationError as edit does.
    """
    alias = job._state.db or ""
    jobs = Job.objects.using(alias).filter(pk=job.pk)

    def change() -> bool:
        with transaction.atomic(using=alias):
            row = jobs.select_for_update().first()
            if row is None or any(getattr(row, name) != getattr(job, name) for name in SEEN):
                return False
            # Without its checkpoints, nothing would end a job's sleep or its wait for a message.
            run_now = retry or (restart and Step.objects.using(alias).filter(job=job.pk).exists())
            if not edit(jobs, payload_text=payload_text, run_now=run_now):
                return False
            if timeout is not None:
                system = {**row.system_metadata, metadata.TIMEOUT: timeout}
                if not timeout:
                    del system[metadata.TIMEOUT]
                jobs.update(metadata_text=metadata.encode(row.metadata, system))
            if restart:
                logs.before_restart(alias, [job.pk])
                Step.objects.using(alias).filter(job=job.pk).delete()
            _forget_secrets(row, payload_text)
            if retry:
                requeue(jobs)
            witness()
            return True

    return retry_on_conflict(alias, change)


def _forget_secrets(job: Job, payload_text: str) -> None:
    """Mask the secrets that were removed from the payload in the errors and logs of the job."""
    keys = conf.current().secret_keys
    positions = secret_positions(job.task, keys)
    before = Redactor(keys).learn(job.payload_text, keys, positions)
    after = Redactor(keys).learn(payload_text, keys, positions)
    gone = before.without(after)
    hide = partial(gone.hide, others=after.repeats)
    logs.payload_changed(job, hide if gone else str)
    if not gone:
        return

    def masked(text: str | None) -> str | None:
        return text and hide(text)

    alias = job._state.db
    attempts = Attempt.objects.using(alias).filter(job=job.pk)
    for pk in list(attempts.values_list("pk", flat=True)):
        for message, traceback in attempts.filter(pk=pk).values_list("message", "traceback"):
            attempts.filter(pk=pk).update(message=masked(message), traceback=masked(traceback))
    left = {"last_error": masked(job.last_error), "progress_note": "", "result": None}
    Job.objects.using(alias).filter(pk=job.pk).update(**left)
