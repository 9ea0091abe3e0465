"""Handlers and tasks that repeat their secrets."""

import functools
import logging

from django.conf import settings

from django_nobroker import Unique, policy
from django_nobroker.tasks.framework import task
from django_nobroker.values.failures import MAX_TRACEBACK


def respond(outcome, *values):
    text = f"gateway saw {values} \x1b[31m\r"
    if outcome == "fail":
        raise ValueError(text) from KeyError(values)
    return {"log": [text], values[0]: True}


def handler(job):
    token = job.payload["auth"]["token"]
    job.step(f"refresh {token}", str, token)
    bearer = job.payload["headers"][0][1].split()[1]
    values = token, job.metadata["cookie"], job.payload["url"], bearer
    return respond(job.payload["outcome"], *values)


@task(takes_context=True)
@policy(max_attempts=1)
def charge(context, outcome, password, *, api_key=None):
    return respond(outcome, password, api_key, context.job.metadata["cookie"])


@task
@policy(max_attempts=1, unique=Unique("{outcome} {password}"))
async def charge_async(outcome, password, *, api_key=None):
    return respond(outcome, password, api_key)


class InvalidApiKey(Exception):
    pass


def caught(error, value):
    """Return an error that was raised in a frame with this value."""
    try:
        raise error
    except Exception:
        return error


def wrapped(cause):
    error = ValueError("gateway saw a problem")
    error.__cause__ = cause
    return error


def noted(note):
    error = ValueError("gateway saw a problem")
    error.add_note(note)
    return error


def group(*members):
    return ExceptionGroup("gateway saw problems", members)


def pem(body):
    return f"-----BEGIN PRIVATE KEY-----\n{body}\n{body}\n-----END PRIVATE KEY-----"


# Where a secret can be. Each returns an error, given the job's password.
PLACES = {
    "an argument": lambda value: ValueError("gateway saw a problem"),
    "a variable": lambda value: caught(ValueError("gateway saw a problem"), [value]),
    "a variable of a wrapped error": lambda value: wrapped(caught(OSError(), value)),
    "a variable in a group": lambda value: group(caught(OSError(), value)),
    "the message": lambda value: ValueError(f"gateway saw {value}"),
    "a note": noted,
    "a wrapped error": lambda value: wrapped(OSError(value)),
    "a group": lambda value: group(group(OSError(value))),
    "the end of a large group": lambda value: group(*map(OSError, range(20)), OSError(value)),
    "a cut message": lambda value: ValueError(f"gateway saw {value * 200}"),
    "a cut traceback": lambda value: wrapped(OSError(value * (MAX_TRACEBACK // len(value)))),
    # The job doesn't have these secrets, so only their form gives them away.
    "a key in a wrapped error": lambda value: wrapped(InvalidApiKey(settings.GATEWAY_KEY)),
    "a key in a group": lambda value: group(InvalidApiKey(settings.GATEWAY_KEY)),
    "a private key in a group": lambda value: group(OSError(pem(settings.GATEWAY_KEY))),
}


@task
@policy(max_attempts=3, backoff={"base": 0.001})
def fail(place, password):
    raise PLACES[place](password)


@task
def revoke(user, *tokens):
    pass


@task
def echo(first, second):
    pass


def with_client(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(object(), *args, **kwargs)

    return wrapper


@task
@with_client
def log_in(client, user, password):
    pass


@task
@with_client
def log_out(client, user, device):
    pass


@task(takes_context=True)
@policy(max_attempts=1)
def spread(context, outcome, signing_key, **others):
    """Repeats its secrets, and one from the settings, wherever a running job can store text."""
    job = context.job
    text = f"gateway saw {signing_key} {others} /v6/{settings.RATES_KEY}/"
    job.set_progress(0.5, text[:100])
    job.step(f"sign {signing_key}", str, text)
    # From INFO, Sentry's own handler would send the line too.
    logging.getLogger("shop.logged").debug(text)
    if outcome == "fail":
        raise OSError(text)
    if outcome == "wait":
        job.receive(f"answer {signing_key}")
    return text
