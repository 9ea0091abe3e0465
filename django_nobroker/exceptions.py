"""The errors that the queue raises. Messages name the job, the queue and the next step."""

from __future__ import annotations

from django.core.exceptions import ObjectDoesNotExist, SynchronousOnlyOperation


class NobrokerError(Exception):
    """Base of all errors of django-nobroker."""


class SerializationError(NobrokerError, ValueError):
    """JSON cannot hold the payload exactly, or it is too large; nothing was written."""

    # What is wrong with a task's argument, without the task's name. Empty for other values.
    reason = ""
    # The name of the task's parameter. Empty for other values.
    parameter = ""


class JobNotFound(NobrokerError, ObjectDoesNotExist):
    """No job has this id or key."""


class LeaseLost(NobrokerError):
    """The lease of this job has ended; only its current holder can settle it."""


class Interrupted(NobrokerError):
    """The worker ended before the handler did. The first nine times use up no attempt."""

    def __init__(self, reason: object = "the worker exited before the handler finished") -> None:
        super().__init__(reason)


class JobTimeout(BaseException):
    """Raised in a job that has exceeded its time limit.

    It is not an Exception, so that neither the job nor a library takes it for an error of its own.
    """


class _TimedOut(JobTimeout, NobrokerError, TimeoutError):
    """The error of an attempt that has timed out, once it has left the job's code."""

    def __reduce__(self) -> tuple[object, ...]:
        # Pickle would look the class up by its name.
        return timed_out, self.args, vars(self)


# Errors are stored and shown under the name of their class.
_TimedOut.__name__ = _TimedOut.__qualname__ = JobTimeout.__name__


def timed_out(*args: object) -> JobTimeout:
    """Return the JobTimeout that policies, middleware and receivers get. It is a TimeoutError."""
    return _TimedOut(*args)


class MessageTimeout(NobrokerError, TimeoutError):
    """`job.receive()` timed out. If the handler does not catch it, the job is not retried."""

    def __init__(self, *args: object, name: str = "") -> None:
        super().__init__(*args)
        self.name = name


class Terminated(BaseException):
    """Raised in a running handler that was cancelled with `terminate`, or whose worker must exit.

    It is not an Exception, so that the handler's own error handling lets it pass.
    """


class JobExpired(NobrokerError):
    """Recorded on a job that was cancelled because it had not started by its `expires`."""


class RemoteError(NobrokerError):
    """A failure that another program reported, over HTTP or in a ukue file."""


class JobMerged(NobrokerError):
    """Recorded on a job that was cancelled as the duplicate of a unique job."""


class JobWithdrawn(NobrokerError):
    """Recorded on a cancelled job that the project's code has cancelled again."""


class JobReplaced(NobrokerError):
    """Recorded on a cancelled job whose `job_id` a newer job has taken. It can't be retried."""


class DependencyCancelled(NobrokerError):
    """Recorded on a job that was cancelled because one of its dependencies was cancelled."""


class Standstill(NobrokerError):
    """A part of the worker made no progress for minutes, so the worker ended."""


class QueueError(NobrokerError, ValueError):
    """A bad name, option or range; nothing was written."""


class LeaseInTransaction(QueueError, RuntimeError):
    """Leasing inside an open transaction: a rollback would run a job that nobody leased."""


class KeyTaken(QueueError):
    """The `job_id` belongs to a job of another task or owner; nothing was written."""

    def __init__(self, *args: object, task: str = "") -> None:
        super().__init__(*args)
        # The other job's task, if that is the reason.
        self.task = task


class BatchNotFound(QueueError, ObjectDoesNotExist):
    """No batch has this id."""


class StepError(QueueError):
    """A handler misused `job.step()` or another checkpoint. The job is not retried."""


class HandlerNotFound(QueueError, ImportError):
    """The dotted path of a handler cannot be imported, or is not callable."""


class UnknownTask(NobrokerError):
    """This release cannot import the task or bind its arguments; another one may."""


class NotATask(NobrokerError):
    """The path in a job's row is not that of a Task, and is never called."""


class DatabaseNotReady(NobrokerError):
    """The tables are missing, or have a format that this release does not support."""


def would_block(name: str) -> SynchronousOnlyOperation:
    """Return the error of a sync method that was called in an event loop."""
    return SynchronousOnlyOperation(f"This would block the event loop; await {name}() instead.")
