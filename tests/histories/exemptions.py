"""The known faults that stay, because they are rare and mild, and a cure needs a new mechanism.

A fault that loses work, repeats it or runs it unasked doesn't belong here. Each function gets the
arguments of its promise, and returns whether the fault explains the breach. The history then ends.
"""

from collections import defaultdict

from . import promises
from .project import PERIOD

EXEMPTIONS = defaultdict(list)


def exempts_from(promise):
    def register(function):
        EXEMPTIONS[promise].append(function)
        return function

    return register


@exempts_from(promises.throttle_is_not_exceeded)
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


@exempts_from(promises.job_waits_only_for_a_reason)
def rerun_deadlocks_unique_chain(ledger, job):
    """A dependant that is run again before the next round keeps the key that its parent needs.

    Nothing is lost: cancelling and retrying the dependant frees the key.
    """
    for holder in ledger.find("ready"):
        if holder.reached["done"] and holder.options.unique:
            key = holder.options.unique
            stuck = [other for other in ledger.find("ready") if other.options.unique == key]
            dependants = ledger.behind(stuck)
            if holder in dependants and job in stuck + dependants:
                return True
    return False


@exempts_from(promises.job_is_requeued_unless_a_parent_is_cancelled)
def undo_leaves_once_expired_job(ledger, request):
    """A job that expired and was retried keeps its error, so an undo takes it for expired.

    The undo says that it leaves the job out, and how to run it.
    """
    left = _left_out(request)
    return request.verb == "undo" and all(job.row.error == "JobExpired" for job in left)


def _left_out(request):
    return [job for job in request.jobs if job.state != "ready" and not job.cancelled_parents()]


@exempts_from(promises.throttle_is_not_exceeded)
def throttle_misses_cancelled_job(ledger, run):
    """A job that started before the throttle has no slot to keep when it is cancelled or deleted.

    The throttle is exceeded only until that job's function returns.
    """
    task = run.job.options.task
    return any(
        other.is_open and other.is_revoked and other.started_at < ledger.controlled_at[task]
        for other in ledger.runs_at(task)
    )


@exempts_from(promises.key_is_not_overfilled)
@exempts_from(promises.throttle_is_not_exceeded)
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


@exempts_from(promises.job_waits_only_for_a_reason)
def rate_counts_deleted_job_from_its_deletion(ledger, job):
    """A job that runs or is edited, and is deleted before the next round, counts as a start then.

    The rate errs on the safe side, for one period.
    """
    since = ledger.now - PERIOD - promises.REACTION
    return any(
        other.is_deleted and other.changed_at > since and not other.is_untouched
        for other in ledger.jobs.values()
        if set(other.options.rate) & set(job.options.rate)
    )


@exempts_from(promises.job_is_cancelled_only_for_a_reason)
def duplicate_outlives_its_survivor(ledger, job, request):
    """A job is enqueued after a duplicate whose survivor is deleted, so its outcome is unknown.

    The job is cancelled with a warning, rather than run without its parent. A retry runs it.
    """
    return job.row.error == "DependencyCancelled" and _came_after_deleted_survivor(job)


def _came_after_deleted_survivor(job):
    survivors = [parent.survivor() for parent in job.parents if parent.is_merged]
    return any(
        survivor.is_deleted and survivor.changed_at < job.created_at for survivor in survivors
    )


@exempts_from(promises.message_is_stored_while_its_job_may_run)
def restart_drops_message_of_job_left_out(ledger, request):
    """A restart deletes the checkpoints even of a job that stays behind its cancelled parent.

    The operator has asked for that, and such a job hasn't started, so no step is repeated.
    """
    left = [job for job in request.jobs if job.state == "cancelled"]
    return request.verb == "restart" and any(job.messages for job in left)


@exempts_from(promises.job_is_cancelled_only_for_a_reason)
def parent_is_discarded_just_after_its_success(ledger, job, request):
    """A parent that is deleted whatever its state counts as discarded until a round has seen it.

    The same request would have cancelled the dependant a moment earlier.
    """
    return job.row.error == "DependencyCancelled" and any(
        promises.was_deleted_unseen(ledger, parent, job) and parent.deleted_by.verb == "delete"
        for parent in job.awaited()
        if parent.state == "done"
    )


@exempts_from(promises.higher_priority_starts_first)
def admitted_job_keeps_slot_at_lower_priority(ledger, run):
    """A job whose priority is lowered after it got its slots may not give way to a new job.

    That job waits for one run.
    """
    return bool(run.job.options.slots) and run.job.priority < run.job.options.priority


@exempts_from(promises.waiting_job_is_due_at_the_time_asked_for)
def at_most_counts_from_late_duplicate(ledger, job):
    """An older duplicate that reaches its key late replaces the survivor's time for `at_most`.

    The job still runs within `at_most` of that duplicate's enqueue.
    """
    if job.options.unique != "at_most" or job.runs or job.row.due_at < job.due.latest:
        return False
    duplicates = [other for other in ledger.jobs.values() if job in other.stand_ins()[1:]]
    # It has waited for a parent, or was cancelled and retried.
    return any(other.parents or other.reached["ready"] for other in duplicates)


@exempts_from(promises.waiting_job_is_due_at_the_time_asked_for)
def retried_duplicate_keeps_inherited_at_most(ledger, job):
    """A merged job that is retried still has the time for `at_most` of the jobs before it.

    The job that replaces it starts without its debounce, as the retry would have done.
    """
    if job.options.unique != "at_most" or job.row.due_at > job.due.latest:
        return False
    duplicates = [other for other in ledger.jobs.values() if job in other.stand_ins()[1:]]
    return any(len(other.survivors) > 1 and other.reached["ready"] for other in duplicates)


@exempts_from(promises.job_waits_only_for_a_reason)
def rate_counts_first_run_from_rerun(ledger, job):
    """If a job is run again before a round has seen it end, its first run counts as a start then.

    The rate errs on the safe side, for one period.
    """
    since = ledger.now - PERIOD - promises.REACTION
    return any(
        since < other.touched_at
        and other.runs[-1].ended_at <= other.touched_at
        and not ledger.was_polled(other.runs[-1].ended_at, other.touched_at)
        for other in ledger.find("ready")
        if other.reached["done"] and set(other.options.rate) & set(job.options.rate)
    )


@exempts_from(promises.job_does_not_start_early)
def inherited_at_most_starts_job_early(ledger, run):
    """As `retried_duplicate_keeps_inherited_at_most`, if one action merges and starts the job."""
    return not run.job.runs and retried_duplicate_keeps_inherited_at_most(ledger, run.job)


@exempts_from(promises.dependant_reads_the_results_of_its_parents)
def outcome_of_deleted_survivor_is_unknown(ledger, run):
    """As `duplicate_outlives_its_survivor`, for a job that runs whatever its parents' outcome."""
    return bool(run.job.options.after_ended) and _came_after_deleted_survivor(run.job)


@exempts_from(promises.higher_priority_starts_first)
def prefetch_passes_last_attempt(ledger, run):
    """A last attempt isn't prefetched, so a worker fills its prefetch from a lower priority.

    Each such attempt waits for one prefetch.
    """
    passed = {
        job.priority for job in promises.rivals(ledger, run) if job.priority > run.job.priority
    }
    with_last_attempt = {
        job.priority
        for job in ledger.find("ready", who=run.job.options.queue)
        if job.attempts + 1 == job.options.allowed_attempts and job.due.earliest <= ledger.now
    }
    return not run.is_manual and passed <= with_last_attempt


@exempts_from(promises.job_waits_only_for_a_reason)
def rate_counts_requeue_of_admitted_job(ledger, job):
    """An admitted job that is cancelled and requeued before the next round can count as a start.

    That needs an earlier run. The rate errs on the safe side, for one period.
    """
    since = ledger.now - PERIOD - promises.REACTION
    requeued = [
        other
        for other in ledger.find()
        if other.reached["cancelled"] and other.touched_at > since
        if other.runs and other.runs[0].started_at < other.touched_at
    ]
    counted = requeued + [run.job for run in ledger.runs if run.ended_at > since]
    return any(
        sum(key in other.options.rate for other in counted) >= ledger.capacities[key]
        for key in job.options.rate
    )


@exempts_from(promises.job_is_requeued_unless_a_parent_is_cancelled)
def batch_retry_leaves_merged_member(ledger, request):
    """A unique job that has joined a batch by its `job_id` leaves it when it is merged.

    Its survivor takes its place, so the batch still waits for the work.
    """
    members = [job for batch in ledger.batches.values() for job in batch.members]
    left = _left_out(request)
    return request.verb == "retry" and all(job.is_merged and job in members for job in left)


@exempts_from(promises.rate_is_not_exceeded)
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
