"""The guide to keeping another system in step, as pasted."""

from django.test import tag

from .bad_day.site import UUID_KEY, BadDayTestCase

MODELS = f"""
from django.db import models

class Product(models.Model):
    {UUID_KEY}
    name = models.TextField()
    price = models.IntegerField(null=True)

class Account(models.Model):
    {UUID_KEY}
    name = models.TextField()
"""
SEARCH = """
from django.db import connection
from tests.docs.bad_day.service import service

class Unavailable(Exception):
    pass

def write(documents, version):
    refused = {pk: "too long" for pk, one in documents.items() if one and len(one["name"]) > 20}
    kept = {pk: one for pk, one in documents.items() if pk not in refused}
    try:
        service(getattr(connection, "schema_name", None), version, kept)
    except OSError as error:
        raise Unavailable from error
    return refused
"""
CRM = """
from tests.docs.bad_day.service import service

def import_changes(account):
    service(account.name)
"""
FILES = {"shop.models": MODELS, "shop.search": SEARCH, "shop.crm": CRM}
SETTINGS = """
NOBROKER["BACKOFF"] = [3600]
"""


class KeepInStepTests(BadDayTestCase):
    def play_shop(self, *names, **options):
        stories = [f"tests.docs.stories.in_step.{name}" for name in names]
        self.play("keep-in-step", *stories, files=FILES, settings=SETTINGS, **options)

    @tag("any-database")
    def test_bad_day(self):
        self.play_shop("Index", "Pull")

    @tag("exhaustive", "faults")
    def test_tenants(self):
        self.play_shop("Tenants", tenants=True)
