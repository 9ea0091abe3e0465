"""What a job has logged, masked for its admin page and for `nobroker show`."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import NamedTuple

from django.utils.translation import gettext as _

from ...models import AttemptLog, Job
from ...output.texts import JobTexts
from ...sql.optional_tables import optional_table
from ...transitions.retention import FIRST_RUNS, LAST_RUNS
from ...values import log_lines


class LogLine(NamedTuple):
    """One record. Its control characters are not escaped."""

    at: datetime
    level: str
    message: str
    dropped_before: int


class Log(NamedTuple):
    """The lines of one run, or a note that says why they aren't shown."""

    fence: int
    attempt: int
    started_at: datetime
    lines: list[LogLine]
    note: str
    # Whether the runs just before this one are missing because the job has run too often.
    follows_gap: bool = False


def logs_of(job: Job, *, with_secrets: bool) -> list[Log]:
    """Return the logs of a job, the oldest first."""
    if not job.fence:
        # It has never been claimed.
        return []
    alias = job._state.db or ""
    rows: list[AttemptLog] = []
    with optional_table(alias):
        rows += AttemptLog.objects.using(alias).filter(job=job.pk).order_by("fence")
    if not rows:
        return []
    texts = JobTexts(job, with_secrets=with_secrets).for_logs()
    maskable = None, log_lines.checksum(job.payload_text)
    logs = [
        _log(row, texts if with_secrets or row.payload_checksum in maskable else None)
        for row in rows
        if row.leased_at >= job.created_at
    ]
    if len(logs) >= FIRST_RUNS + LAST_RUNS:
        before, after = logs[FIRST_RUNS - 1 : FIRST_RUNS + 1]
        # Each run adds two to the fence.
        logs[FIRST_RUNS] = after._replace(follows_gap=after.fence - before.fence >= 4)
    return logs


def _log(row: AttemptLog, texts: JobTexts | None) -> Log:
    if texts is None:
        note = _("Hidden because it may contain secrets of an earlier version of the payload.")
        return Log(row.fence, row.attempt, row.leased_at, [], note)
    lines = [
        LogLine(datetime.fromtimestamp(timestamp, UTC), level, texts.hide(message), dropped)
        for timestamp, level, message, dropped in log_lines.decode(row.text)
    ]
    return Log(row.fence, row.attempt, row.leased_at, lines, "")
