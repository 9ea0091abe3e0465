"""The jobs, each in its async and its sync form.

`ask` reads a row, calls the API, and saves the answer. `update` sends one query.
"""

import os
from functools import cache
from http.client import HTTPConnection

from django.contrib.auth import get_user_model
from django.db import connection
from django.db.models.expressions import RawSQL

from benchmarks.harness import marks

from . import cases
from .api import PORT

CASE = cases.CASES[os.environ[cases.VARIABLE]]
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
    _marks.stamp(1)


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
    _marks.stamp(1)


async def update(number):
    """Run one job on an event loop."""
    _marks.stamp(0)
    await get_user_model().objects.filter(username=number).aupdate(first_name=_name())
    _marks.stamp(1)
    _marks.count()


def update_on_thread(number):
    """Run one job on a thread, and return the connection to Django's pool."""
    _marks.stamp(0)
    get_user_model().objects.filter(username=number).update(first_name=_name())
    connection.close()
    _marks.stamp(1)
    _marks.count()


def _name():
    if CASE.query_seconds:
        return RawSQL("SELECT 'Ann' FROM pg_sleep(%s)", [CASE.query_seconds])
    return "Ann"


run = ask if CASE.calls_api else update
run_on_thread = ask_on_thread if CASE.calls_api else update_on_thread
