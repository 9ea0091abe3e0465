"""The job, in its async and its sync form: read a row, call the API, and save the answer."""

import os
from functools import cache
from http.client import HTTPConnection

from django.contrib.auth import get_user_model
from django.db import connection

from benchmarks import marks

from .api import PORT

_marks = marks.here()


@cache
def client():
    """Return the client that all jobs of a process share."""
    import aiohttp

    address = f"http://127.0.0.1:{os.environ[PORT]}"
    return aiohttp.ClientSession(address, connector=aiohttp.TCPConnector(limit=0))


async def ask(number):
    """Run one job on an event loop."""
    _marks.stamp(0)
    user = await get_user_model().objects.aget(username=number)
    async with client().get(f"/{number}") as response:
        user.first_name = await response.text()
    await user.asave(update_fields=["first_name"])


def ask_on_thread(number):
    """Run one job on a thread, and leave the connection to Django's pool during the call."""
    _marks.stamp(0)
    user = get_user_model().objects.get(username=number)
    connection.close()
    api = HTTPConnection("127.0.0.1", os.environ[PORT])
    api.request("GET", f"/{number}")
    user.first_name = api.getresponse().read().decode()
    api.close()
    user.save(update_fields=["first_name"])
    connection.close()
