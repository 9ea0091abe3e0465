"""The known faults that stay, because they are rare, and a cure needs a new mechanism.

Each cites the section of the manual that admits it, and has a history in `test_exemptions.py`. A
mild promise gets one only if a fixed seed needs it. Each function gets the arguments of its
promise, and returns whether the fault explains the breach. The history then ends.
"""

from . import promises
from .project import PERIOD

EXEMPTIONS = []


def exemption(page, *broken_promises):
    def register(function):
        function.page = f"docs/{page}"
        function.promises = broken_promises
        EXEMPTIONS.append(function)
        return function

    return register


@exemption("reference/gates.md#pausing-a-task", promises.throttle_is_not_exceeded)
def throttle_misses_jobs_after_resume(ledger, run):
    """A job that an earlier pause or throttle held doesn't wait for those that started since.

    Only these jobs exceed the new throttle, and only once.
    """
    task = run.job.options.task
    resumed_at = ledger.resumed_at.get(task, 0)
    return run.job.created_at < resumed_at and any(
        other.is_open and other.started_at < ledger.controlled_at[task]
        for other in ledger.runs_at(task)
    )


@exemption("reference/gates.md#pausing-a-task", promises.throttle_is_not_exceeded)
def throttle_misses_cancelled_job(ledger, run):
    """A job that started before the throttle has no slot to keep when it is cancelled or deleted.

    The throttle is exceeded only until that job's function returns.
    """
    task = run.job.options.task
    return any(
        other.is_open and other.is_revoked and other.started_at < ledger.controlled_at[task]
        for other in ledger.runs_at(task)
    )


@exemption(
    "reference/gates.md#what-gates-guarantee",
    promises.key_is_not_overfilled,
    promises.throttle_is_not_exceeded,
)
def late_success_frees_keys_of_second_run(ledger, run):
    """A worker's late success ends a job that was leased again, and so frees its keys.

    The next job overlaps only with that second run, which a lost lease allows anyway.
    """
    keys = [key for key in run.job.options.keys if key in ledger.capacities]
    return any(
        other.is_open and not other.has_lease and other.job.reached["done"]
        for key in keys
        for other in ledger.runs_at(key)
        if other.expires_at > ledger.now
    )


@exemption("reference/gates.md#what-gates-guarantee", promises.rate_is_not_exceeded)
def late_success_hides_second_start(ledger, run):
    """As `late_success_frees_keys_of_second_run`: the rate may not count that second run."""
    since = ledger.now - PERIOD + promises.SLACK
    for key in run.job.options.rate:
        recent = [other for other in ledger.runs_at(key) if other.started_at > since]
        if sum(not _was_overtaken(other) for other in recent) >= ledger.capacities[key]:
            return False
    return True


def _was_overtaken(run):
    return run.job.reached["done"] and any(
        earlier.started_at < run.started_at < earlier.ended_at < run.ended_at
        for earlier in run.job.runs
    )


@exemption(
    "reference/gates.md#how-duplicates-are-merged", promises.job_is_cancelled_only_for_a_reason
)
def duplicate_outlives_its_survivor(ledger, job, request):
    """A job is enqueued after a duplicate whose survivor is deleted, so its outcome is unknown.

    The job is cancelled with a warning, rather than run without its parent. A retry runs it.
    """
    return job.row.error == "DependencyCancelled" and _came_after_deleted_survivor(job)


@exemption(
    "reference/gates.md#how-duplicates-are-merged",
    promises.dependant_reads_the_results_of_its_parents,
)
def outcome_of_deleted_survivor_is_unknown(ledger, run):
    """As `duplicate_outlives_its_survivor`, for a job that runs whatever its parents' outcome."""
    return bool(run.job.options.after_ended) and _came_after_deleted_survivor(run.job)


def _came_after_deleted_survivor(job):
    survivors = [parent.survivor() for parent in job.parents if parent.is_merged]
    return any(
        survivor.is_deleted and survivor.changed_at < job.created_at for survivor in survivors
    )


@exemption(
    "reference/gates.md#when-a-job-fails-or-is-changed", promises.job_is_cancelled_only_for_a_reason
)
def parent_is_discarded_just_after_its_success(ledger, job, request):
    """A parent that is deleted whatever its state counts as discarded until a round has seen it.

    The same request would have cancelled the dependant a moment earlier.
    """
    return job.row.error == "DependencyCancelled" and any(
        promises.was_deleted_unseen(ledger, parent, job) and parent.deleted_by.verb == "delete"
        for parent in job.awaited()
        if parent.state == "done"
    )


@exemption(
    "how-to/incidents.md#undo-a-cancellation", promises.job_is_requeued_unless_a_parent_is_cancelled
)
def undo_leaves_once_expired_job(ledger, request):
    """A job that expired and was retried keeps its error, so an undo takes it for expired.

    The undo says that it leaves the job out, and how to run it.
    """
    left = _left_out(request)
    return request.verb == "undo" and all(job.row.error == "JobExpired" for job in left)


@exemption(
    "reference/gates.md#how-duplicates-are-merged",
    promises.job_is_requeued_unless_a_parent_is_cancelled,
)
def batch_retry_leaves_merged_member(ledger, request):
    """A unique job that has joined a batch by its `job_id` leaves it when it is merged.

    Its survivor takes its place, so the batch still waits for the work.
    """
    members = [job for batch in ledger.batches.values() for job in batch.members]
    left = _left_out(request)
    return request.verb == "retry" and all(job.is_merged and job in members for job in left)


@exemption(
    "reference/gates.md#how-duplicates-are-merged", promises.ended_job_returns_only_on_request
)
def batch_retry_reaches_members_survivor(ledger, job, request):
    """As `batch_retry_leaves_merged_member`: retrying the batch retries the survivor instead."""
    members = [member for batch in ledger.batches.values() for member in batch.members]
    return request.verb == "retry" and any(
        member.is_merged and member in members and member.survivor() is job
        for member in request.jobs
    )


def _left_out(request):
    return [job for job in request.jobs if job.state != "ready" and not job.cancelled_parents()]


@exemption("reference/gates.md#uniqueness", promises.waiting_job_is_due_at_the_time_asked_for)
def at_most_counts_from_late_duplicate(ledger, job):
    """An older duplicate that reaches its key late replaces the survivor's time for `at_most`.

    The job still runs within `at_most` of that duplicate's enqueue. The fixed seed 211 meets this.
    """
    if job.options.unique != "at_most" or job.runs or job.row.due_at < job.due.latest:
        return False
    duplicates = [other for other in ledger.jobs.values() if job in other.stand_ins()[1:]]
    # It has waited for a parent, or was cancelled and retried.
    return any(other.parents or other.reached["ready"] for other in duplicates)
