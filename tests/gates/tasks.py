"""Tasks with gates."""

from functools import wraps

from django_nobroker import Limit, Reject, Unique, policy
from django_nobroker.tasks.framework import task


def logged(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


@task
@policy(unique=Unique())
def double(number, factor=2):
    return number * factor


@task
@policy(limit=Limit(1, key="shop:{shop_id}"))
@logged
def sync(shop_id):
    return shop_id


@task(takes_context=True)
async def collect(context):
    return [each.result async for each in context.job.adependencies()]


@task
@policy(limit=Limit(1))
def export():
    pass


old_export = export


@task
@policy(on_dead=sync)
def broken():
    raise Reject("broken")
