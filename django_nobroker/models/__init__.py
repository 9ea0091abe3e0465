"""The tables. Nothing here writes: every change of a job is in `transitions`."""

from .batches import Batch, BatchProgress, BatchRecord
from .bridge import CeleryRecord
from .job import (
    BLOCKED_AND_DUE,
    BLOCKED_OFFSET,
    BLOCKED_TIME,
    COUNT_LIMIT,
    FENCE_LIMIT,
    KEY_LENGTH,
    NOT_DUE,
    QUEUE_LENGTH,
    SETTLED,
    SNOOZE_LIMIT,
    UNFINISHED,
    Job,
    JobQuerySet,
    State,
    fence_after,
)
from .logs import AttemptLog
from .proxies import DeadLetter, JobOverview
from .records import (
    FORMAT_VERSION,
    GONE_AFTER,
    HEARTBEAT_EVERY,
    LARGEST,
    Attempt,
    Format,
    Minute,
    QueueControl,
    Total,
    WorkerProcess,
)
from .schedules import PeriodicSetting, Schedule
from .steps import Message, Step
from .task_counters import TaskInterval, TaskTotal
from .tickets import GateLock, KeyControl, Ticket

__all__ = [
    "BLOCKED_AND_DUE",
    "BLOCKED_OFFSET",
    "BLOCKED_TIME",
    "COUNT_LIMIT",
    "FENCE_LIMIT",
    "FORMAT_VERSION",
    "GONE_AFTER",
    "HEARTBEAT_EVERY",
    "KEY_LENGTH",
    "LARGEST",
    "NOT_DUE",
    "QUEUE_LENGTH",
    "SETTLED",
    "SNOOZE_LIMIT",
    "UNFINISHED",
    "Attempt",
    "AttemptLog",
    "Batch",
    "BatchProgress",
    "BatchRecord",
    "CeleryRecord",
    "DeadLetter",
    "Format",
    "GateLock",
    "Job",
    "JobOverview",
    "JobQuerySet",
    "KeyControl",
    "Message",
    "Minute",
    "PeriodicSetting",
    "QueueControl",
    "Schedule",
    "State",
    "Step",
    "TaskInterval",
    "TaskTotal",
    "Ticket",
    "Total",
    "WorkerProcess",
    "fence_after",
]
