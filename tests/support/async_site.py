"""A site whose only view consumes a job, for an ASGI server."""

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import JsonResponse
from django.urls import path

import django_nobroker


async def consume(request):
    async with django_nobroker.Queue() as queue:
        job = await queue.alease_one()
        await queue.aack(job)
        return JsonResponse({"payload": job.payload, "done": (await queue.astats()).done})


urlpatterns = [path("", consume)]


def application():
    settings.ROOT_URLCONF, settings.ALLOWED_HOSTS = __name__, ["127.0.0.1"]
    return get_asgi_application()
