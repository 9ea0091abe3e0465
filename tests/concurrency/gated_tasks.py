"""The tasks of the gates' chaos test. Their arguments stand for the payloads of `gated`."""

from django_nobroker import task

from .gated import handle


@task(takes_context=True, queue_name="work")
def first(context, **payload):
    handle(context.job)


@task(takes_context=True, queue_name="work")
def second(context, **payload):
    handle(context.job)
