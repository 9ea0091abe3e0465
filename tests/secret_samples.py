"""Handlers and tasks that repeat their secrets."""

import functools

from django_nobroker import Unique, policy
from django_nobroker.tasks.framework import task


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
