"""The tasks of a sudden backlog."""

from django_nobroker import Reject, Snooze, task


@task
def echo(number):
    return number


@task
def unreliable(number):
    raise [OSError("no answer"), Reject("refused"), Snooze(3600)][number % 3]


@task(takes_context=True)
def await_message(context, number):
    context.job.step("first", int)
    context.job.receive("go", timeout=3600)


@task(takes_context=True)
def collect(context, number):
    return [parent.result for parent in context.job.dependencies()]
