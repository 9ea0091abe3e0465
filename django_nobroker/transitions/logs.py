"""Saves and deletes the logs of jobs. Jobs can be changed without access to their table."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any

from django.db import connections

from .. import conf, log, sql
from ..models import AttemptLog, Job, Step
from ..models.job import job_subquery
from ..sql.optional_tables import optional_table
from ..values import log_lines
from ..values.redaction import Redactor

# The runs of a job whose logs are kept.
FIRST_RUNS, LAST_RUNS = 2, 3
# The rows that one search for orphans reads.
WINDOW = 1000


def save(alias: str, rows: Sequence[dict[str, Any]]) -> None:
    """Insert or replace logs, and delete those between a job's first and last runs."""
    logs = AttemptLog.objects.using(alias)
    columns = ["attempt", "leased_at", "payload_checksum", "text"]
    sql.upsert(logs, [AttemptLog(**row) for row in rows], key=["job", "fence"], update=columns)
    # Each run adds two to the fence.
    if repeated := {row["job"] for row in rows if row["fence"] > 2 * (FIRST_RUNS + LAST_RUNS)}:
        runs = defaultdict(list)
        found = logs.filter(job__in=repeated).values_list("leased_at", "fence", "job", "pk")
        for *_, job, pk in sorted(found):
            runs[job].append(pk)
        _delete(alias, [pk for ids in runs.values() for pk in ids[FIRST_RUNS:-LAST_RUNS]])


def payload_changed(job: Job, hide: Callable[[str], str]) -> None:
    """Mask the old secrets in the logs of a job, which was read before its payload changed."""
    alias = job._state.db or ""
    logs, before = AttemptLog.objects.using(alias), log_lines.checksum(job.payload_text)
    payload = Job.objects.using(alias).filter(pk=job.pk).values_list("payload_text", flat=True)
    with optional_table(alias):
        for pk, text in logs.filter(job=job.pk, payload_checksum=before).values_list("pk", "text"):
            logs.filter(pk=pk).update(
                text=_masked(text, hide), payload_checksum=log_lines.checksum(payload.get())
            )


def before_restart(alias: str, ids: Sequence[int]) -> None:
    """Mask the secrets of jobs' results and steps in their logs, while they are still known."""
    logs, keys = AttemptLog.objects.using(alias), conf.current().secret_keys
    results = Job.objects.using(alias).values_list("result", flat=True)
    steps = Step.objects.using(alias).filter(value__isnull=False).values_list("name", "value")
    with optional_table(alias):
        for job in set(logs.filter(job__in=ids).values_list("job", flat=True)):
            secrets = Redactor(keys).learn(results.filter(pk=job).first() or "{}", keys)
            for name, value in steps.filter(job=job).iterator(100):
                secrets.learn(f"{{{json.dumps(name)}:{value}}}", keys)
            if secrets:
                for pk, text in logs.filter(job=job).values_list("pk", "text"):
                    logs.filter(pk=pk).update(text=_masked(text, secrets.hide))


def _masked(text: str, hide: Callable[[str], str]) -> str:
    return log_lines.encode(log_lines.masked(log_lines.decode(text), hide))


def jobs_deleted(alias: str, ids: Sequence[int]) -> None:
    """Delete the logs of those jobs that are gone. Without the handler, leave them as orphans."""
    if log.is_enabled():
        with optional_table(alias):
            logs = AttemptLog.objects.using(alias).filter(job__in=ids)
            found = logs.values_list("pk", job_subquery("id"))
            _delete(alias, [pk for pk, job in found if job is None])


def delete_orphans(alias: str, after: int) -> tuple[int, int]:
    """Delete the logs of deleted jobs among the next rows after an ID.

    Return how many, and the ID to continue after, which is 0 at the end of the table.
    """
    logs = AttemptLog.objects.using(alias).filter(pk__gt=after).order_by("pk")
    with sql.dialect(connections[alias]).following_indexes(connections[alias]):
        rows = list(logs.values_list("pk", "leased_at", job_subquery("created_at"))[:WINDOW])
    orphans = [pk for pk, leased, created in rows if created is None or leased < created]
    _delete(alias, orphans)
    return len(orphans), rows[-1][0] if len(rows) == WINDOW else 0


def delete_all_orphans(alias: str) -> None:
    """Apply `delete_orphans` to the whole table."""
    after = 0
    with optional_table(alias):
        while after := delete_orphans(alias, after)[1]:
            pass


def _delete(alias: str, ids: Sequence[int]) -> None:
    if ids:
        sql.dialect(connections[alias]).delete_rows(connections[alias], AttemptLog, ids)
