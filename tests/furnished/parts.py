"""The router, log handler, middleware, client and receivers of a site, as projects write them."""

import asyncio
import logging
import random
import socket
from contextlib import contextmanager

from django.apps import apps
from django.conf import settings
from django.db import connection

from tests.concurrency.programs import scene

SET_TENANT = {"postgresql": "SET app.tenant = '{}'", "mysql": "SET @tenant = '{}'"}
GET_TENANT = {"postgresql": "SELECT current_setting('app.tenant', true)", "mysql": "SELECT @tenant"}


def ask(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone()[0] if cursor.description else None


def has(part):
    return part in settings.PARTS


class Router:
    def db_for_read(self, model, **hints):
        replicas = list(filter(has, ["replica", "second_replica"]))
        if replicas and model._meta.model_name == "permission":
            return random.choice(replicas)
        return self.db_for_write(model)

    def db_for_write(self, model, **hints):
        alias = {"nobroker": "job_database", "furnished": "log_database"}.get(model._meta.app_label)
        return alias if has(alias) else None


class TableHandler(logging.Handler):
    def emit(self, record):
        apps.get_model("furnished.LogLine").objects.create(message=record.getMessage())


def tenant_of(job):
    """Every other job has a tenant of its own, so that the rest would notice a leak."""
    has_tenants = has("tenant") or has("django_tenants")
    return f"tenant{job.pk}" if has_tenants and job.pk % 2 else None


def current_tenant():
    if has("django_tenants"):
        schema = ask("SHOW search_path").partition(",")[0]
        return schema if schema.startswith("tenant") else None
    return (ask(GET_TENANT[connection.vendor]) or None) if has("tenant") else None


class SessionTenantMiddleware:
    @contextmanager
    def run(self, job):
        if tenant := tenant_of(job):
            ask(SET_TENANT[connection.vendor].format(tenant))
        yield


class SchemaMiddleware:
    @contextmanager
    def run(self, job):
        connection.set_schema(tenant_of(job) or "public")
        try:
            yield
        finally:
            connection.set_schema_to_public()


def add_wrapper(connection, **kwargs):
    connection.execute_wrappers.append(time_query)


def time_query(execute, *args):
    return execute(*args)


def set_up_session(connection, **kwargs):
    with connection.cursor() as cursor:
        cursor.execute("SET statement_timeout = '5min'")


class Tracker:
    """An async client that jobs share. It sends its events when it is closed, on their loop."""

    def __init__(self):
        self.events = []
        self.connecting = None

    async def track(self, event):
        if self.connecting is None:
            own_end, self.server = socket.socketpair()
            self.connecting = asyncio.create_task(asyncio.open_connection(sock=own_end))
        await asyncio.shield(self.connecting)
        self.events.append(event)

    async def aclose(self):
        if self.connecting is None:
            return
        _, writer = await self.connecting
        writer.close()
        await writer.wait_closed()
        self.server.close()
        for event in self.events:
            scene.mark("tracked", event)


tracker = Tracker()


async def close_tracker(**kwargs):
    await tracker.aclose()
