"""Each kind of task does the same work, which uses every package."""

import pghistory
import pgtrigger
import reversion
from asgiref.sync import sync_to_async
from auditlog.context import set_actor
from django.contrib.auth.models import User
from django.core.files.base import ContentFile
from django_prometheus.db import execute_total
from guardian.shortcuts import assign_perm

from django_nobroker import Limit, task

from .models import Draft, Invoice


def counted_queries():
    samples = (one for metric in execute_total.collect() for one in metric.samples)
    return sum(one.value for one in samples if one.name.endswith("_total"))


def write_invoice(kind):
    """Return how many queries django-prometheus has counted meanwhile."""
    before, user = counted_queries(), User.objects.get(username="ann")
    with set_actor(user), pghistory.context(kind=kind), reversion.create_revision():
        invoice = Invoice.objects.create(kind=kind)
    assign_perm("view_invoice", user, invoice)
    with pgtrigger.ignore("packages.Invoice:keep"):
        Invoice.objects.create(kind="void").delete()
    Draft.objects.create(file=ContentFile("draft", f"{kind}.txt")).delete()
    return counted_queries() - before


@task
def plain():
    return write_invoice("plain")


@task(atomic=True)
def atomic():
    return write_invoice("atomic")


@task
async def awaited():
    return await sync_to_async(write_invoice)("awaited")


@task(limit=Limit(1))
def gated():
    return write_invoice("gated")


@task(takes_context=True)
def stepped(context):
    return context.job.step("invoice", write_invoice, "stepped")


@task(max_attempts=1)
def retried():
    User.objects.get(username="accountant")
    return write_invoice("retried")


ALL = (plain, atomic, awaited, gated, stepped, retried)
