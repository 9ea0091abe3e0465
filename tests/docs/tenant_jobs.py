"""Jobs for the project of `test_tenants`. Each loses its connection, and then looks at the rows."""

import asyncio
import json
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from asgiref.sync import async_to_sync, sync_to_async
from celery import Celery
from django.db import DatabaseError, close_old_connections, connection, connections, transaction
from django.http import HttpResponse
from django.test import AsyncClient, Client
from django.urls import path
from shop.models import Invoice
from shop.tenants import use_tenant

from django_nobroker import policy, task

TENANTS = ["acme", "o'brien %s"]

app = Celery("tenants")
app.config_from_object("django.conf:settings", namespace="CELERY")


def visible():
    return sorted({invoice.tenant for invoice in Invoice.objects.iterator()})


def look(case, tenant):
    """Write a row, and note whose rows are visible."""
    Invoice.objects.create(tenant=tenant)
    line = json.dumps([case, [tenant], visible()])
    with open("looks", "a") as file:
        file.write(f"{line}\n")


def is_refused(function):
    try:
        with transaction.atomic():
            function()
    except DatabaseError as error:
        if "No tenant is selected" in str(error) or "row-level security" in str(error):
            return True
        raise
    return False


def cut():
    """Break the job's own connection."""
    visible()
    if connection.connection is not None:
        with socket.socket(fileno=os.dup(connection.connection.fileno())) as link:
            link.shutdown(socket.SHUT_RDWR)


def catch_error_of_enqueue():
    cut()
    with suppress(Exception):
        nothing.enqueue()


def switch_tenants():
    with transaction.atomic():
        with use_tenant("initech"):
            assert visible() == ["initech"]
        with use_tenant(""):
            assert is_refused(visible)
        assert is_refused(lambda: Invoice.objects.create(tenant="initech"))


def query_in_thread():
    def query():
        try:
            return is_refused(visible)
        finally:
            connections.close_all()

    with ThreadPoolExecutor() as pool:
        assert pool.submit(query).result()


CASES = {
    "caught error": catch_error_of_enqueue,
    "close_all": connections.close_all,
    "close_old_connections": close_old_connections,
    "switch": switch_tenants,
    "thread": query_in_thread,
}


@task
def nothing():
    pass


@task
def without_tenant():
    assert is_refused(visible)
    assert is_refused(lambda: Invoice.objects.create(tenant="acme"))
    assert is_refused(Invoice.objects.all().delete)


@task(takes_context=True)
def sync_job(context, tenant):
    for name, case in CASES.items():
        case()
        look(f"sync, {name}", tenant)
    context.job.remember("call", cut)
    look("sync, remember", tenant)


@task(takes_context=True)
async def async_job(context, tenant):
    for name, case in CASES.items():
        await sync_to_async(case)()
        await sync_to_async(look)(f"async, {name}", tenant)
    await context.job.aremember("call", sync_to_async(cut))
    await sync_to_async(look)("async, remember", tenant)

    async def look_as(name):
        with use_tenant(name):
            await sync_to_async(look)("gather", name)

    await asyncio.gather(look_as(tenant), look_as("initech"))


@task(takes_context=True)
@policy(atomic=True)
def atomic_job(context, tenant):
    switch_tenants()
    if context.attempt == 1:
        cut()
    look("atomic", tenant)


@task(takes_context=True)
@policy(atomic=True)
async def atomic_async_job(context, tenant):
    if context.attempt == 1:
        await sync_to_async(cut)()
    await sync_to_async(look)("atomic async", tenant)


@app.task
def celery_child(tenant):
    look("celery, child", tenant)


@app.task(bind=True)
def celery_job(self, tenant):
    if not self.request.retries:
        cut()
        raise self.retry(countdown=0)
    for name, case in CASES.items():
        case()
        look(f"celery, {name}", tenant)
    cut()
    celery_child.delay(tenant)
    look("celery, delay", tenant)
    cut()
    self.update_state(state="PROGRESS")
    look("celery, update_state", tenant)


@task
async def waiting_job(tenant):
    await sync_to_async(look)("before the wait", tenant)
    while not await asyncio.to_thread(Path("go").exists):  # noqa: ASYNC110 - set by the test
        await asyncio.sleep(0.1)
    await sync_to_async(look)("after the wait", tenant)


def add_rows():
    for tenant in [*TENANTS, "initech"]:
        with use_tenant(tenant):
            Invoice.objects.create(tenant=tenant)


def enqueue_all():
    """Return how many looks the jobs take."""
    for tenant in TENANTS:
        with use_tenant(tenant):
            for job in (sync_job, async_job, atomic_job, atomic_async_job):
                job.enqueue(tenant)
            celery_job.delay(tenant)
    without_tenant.enqueue()
    return len(TENANTS) * (3 * len(CASES) + 9)


def sync_view(request):
    connections.close_all()
    waiting_job.enqueue(request.session["tenant"])
    return HttpResponse(json.dumps(visible()), "application/json")


async def async_view(request):
    await waiting_job.aenqueue(await request.session.aget("tenant"))
    return HttpResponse(json.dumps(await sync_to_async(visible)()), "application/json")


urlpatterns = [path("sync", sync_view), path("async", async_view)]


def send_requests():
    """Enqueue eight jobs from views, under WSGI and ASGI."""
    for client in (Client(), AsyncClient()):
        get = async_to_sync(client.get) if isinstance(client, AsyncClient) else client.get
        for tenant in TENANTS:
            session = client.session
            session["tenant"] = tenant
            session.save()
            for url in ("/sync", "/async"):
                assert get(url).json() == [tenant]
