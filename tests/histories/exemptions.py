"""The known faults that stay, because they are rare and mild, and a cure needs a new mechanism.

A fault that loses work, repeats it or runs it unasked doesn't belong here. Each function gets the
arguments of its promise, and returns whether the fault explains the breach. The history then ends.
"""

from collections import defaultdict

from . import promises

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
    left = [job for job in request.jobs if job.state != "ready" and not job.cancelled_parents()]
    return request.verb == "undo" and all(job.row.error == "JobExpired" for job in left)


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
