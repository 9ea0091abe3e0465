"""The type of each documented attribute of a job and of a result."""

from datetime import datetime
from typing import Any, assert_type

from django.tasks import TaskResultStatus

from django_nobroker import Batch, Job

from .tasks import add


def read_a_job(job: Job) -> None:
    assert_type(job.id, int)
    assert_type(job.queue, str)
    assert_type(job.task, str)
    assert_type(job.backend, str)
    assert_type(job.payload_text, str)
    assert_type(job.state, str)
    assert_type(job.priority, int)
    assert_type(job.available_at, datetime)
    assert_type(job.attempts, int)
    assert_type(job.max_attempts, int)
    assert_type(job.fence, int)
    assert_type(job.lease_losses, int)
    assert_type(job.snoozes, int)
    assert_type(job.leased_by, str)
    assert_type(job.leased_at, datetime | None)
    assert_type(job.lease_expires_at, datetime | None)
    assert_type(job.expired_seen_at, datetime | None)
    assert_type(job.started_at, datetime | None)
    assert_type(job.job_id, str | None)
    assert_type(job.subject, str | None)
    assert_type(job.error_class, str)
    assert_type(job.last_error, str | None)
    assert_type(job.unknown_since, datetime | None)
    assert_type(job.progress, float | None)
    assert_type(job.progress_note, str)
    assert_type(job.progress_at, datetime | None)
    assert_type(job.result, str | None)
    assert_type(job.traceparent, str | None)
    assert_type(job.metadata_text, str | None)
    assert_type(job.expires_at, datetime | None)
    assert_type(job.gated, bool | None)
    assert_type(job.merged_into, int | None)
    assert_type(job.created_at, datetime)
    assert_type(job.finished_at, datetime | None)
    assert_type(job.metadata, dict[str, Any])
    assert_type(job.timeout, float | None)
    assert_type(job.scheduled_for, datetime | None)
    assert_type(job.created, bool)
    assert_type(job.lease_lost, bool)
    assert_type(job.stopping, bool)
    assert_type(job.is_blocked, bool)
    assert_type(job.due_at, datetime)
    assert_type(job.batch, Batch | None)
    assert_type(job.failed_attempts.get().traceback, str | None)


def read_a_result() -> None:
    backend = add.get_backend()
    result = backend.enqueue(add, [1], {})
    assert_type(result.id, str)
    assert_type(result.status, TaskResultStatus)
    assert_type(result.return_value, int)
    assert_type(result.is_finished, bool)
    assert_type(result.attempts, int)
    assert_type(result.errors[0].traceback, str)
    assert_type(result.worker_ids, list[str])
    assert_type(result.backend, str)
    assert_type(result.enqueued_at, datetime | None)
    assert_type(result.started_at, datetime | None)
    assert_type(result.last_attempted_at, datetime | None)
    assert_type(result.finished_at, datetime | None)
    assert_type(backend.enqueue_many(add, [])[0].return_value, int)
    assert_type(backend.get_result("1").status, TaskResultStatus)
