"""The tasks of the gates' chaos test. Their arguments stand for the payloads of `gated`."""

from asgiref.sync import sync_to_async
from django.contrib.auth.models import User

from django_nobroker import task

from .gated import handle


@task(takes_context=True, queue_name="work")
def first(context, **payload):
    User.objects.exists()
    handle(context.job)


@task(takes_context=True, queue_name="work")
async def second(context, **payload):
    await User.objects.aexists()
    await sync_to_async(handle)(context.job)
