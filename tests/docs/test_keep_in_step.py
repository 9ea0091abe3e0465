"""The guide to keeping another system in step, as pasted, with files for the other systems."""

import json
import signal

from django.test import tag

from tests.support import DEADLINE

from .project import GuideTestCase

MODELS = """
from django.db import models

class Product(models.Model):
    name = models.TextField()
    price = models.IntegerField(null=True)

class Account(models.Model):
    pass
"""
# Each write is a line of a file. The file "down" is an outage, and "kill" ends the next writer.
SEARCH = """
import json, os
from pathlib import Path

class Unavailable(Exception):
    pass

def write(documents, version):
    if Path("down").exists():
        Path("refused").touch()
        raise Unavailable
    if Path("kill").exists():
        Path("kill").unlink()
        os.kill(os.getpid(), 9)
    refused = {pk: "too long" for pk, one in documents.items() if one and len(one["name"]) > 20}
    kept = {pk: one for pk, one in documents.items() if pk not in refused}
    with open("index", "a") as file:
        file.write(json.dumps([version, kept]) + "\\n")
    return refused
"""
CRM = """
from pathlib import Path

def import_changes(account):
    if Path("down").exists():
        raise ConnectionError
    Path(f"pulled-{account.pk}").touch()
"""
FILES = {"shop.models": MODELS, "shop.search": SEARCH, "shop.crm": CRM}
HEAD = "from shop.accounts import *\nfrom shop.catalog import *\n"


@tag("any-database")
class KeepInStepTests(GuideTestCase):
    def start_with(self, backoff):
        settings = f"NOBROKER['BACKOFF'] = {backoff}"
        self.start("keep-in-step", files=FILES, settings=settings)

    def index(self):
        documents = {}
        for _, some in sorted(map(json.loads, (self.root / "index").read_text().splitlines())):
            documents |= some
        return {int(pk): (one["name"], one["price"]) for pk, one in documents.items() if one}

    def test_index_follows_changes_through_a_kill_and_an_outage(self):
        self.start_with({"base": 0.2, "max_delay": 1})
        (self.root / "kill").touch()
        self.shell(f"{HEAD}add_products(Product(name=n, price=n) for n in range(20))")
        self.assertEqual(self.worker().wait(DEADLINE), -signal.SIGKILL)
        self.recover()
        (self.root / "down").touch()
        self.worker()
        self.wait_for((self.root / "refused").exists)
        self.shell(
            f"{HEAD}raise_prices(Product.objects.filter(price__lt=5), 100)\n"
            "Product.objects.filter(price=10).delete()\n"
            "Product.objects.create(name='x' * 30, price=1)\n"
            "Product.objects.create(name='no price', price=None)\n"
            "reindex_all()"
        )
        (self.root / "down").unlink()
        rows = self.query("SELECT id, name, price FROM shop_product WHERE LENGTH(name) < 3")
        expected = {pk: (name, price) for pk, name, price in rows}
        self.assertEqual(len(expected), 19)
        self.wait_for(lambda: (self.root / "index").exists() and self.index() == expected)
        self.wait_for(lambda: self.states("last_error LIKE %s", ["%too long"]).get("dead"))
        self.wait_for(lambda: self.states("last_error LIKE %s", ["TypeError%"]))
        self.assertIn("OK", self.manage("test", "shop"))

    def test_products_with_uuid_keys_reach_the_index(self):
        key = "    id = models.UUIDField(primary_key=True, default=uuid.uuid4)\n    name ="
        models = "import uuid" + MODELS.replace("    name =", key)
        self.start("keep-in-step", files=FILES | {"shop.models": models})
        self.work(f"{HEAD}Product.objects.create(name='Kettle', price=20)\nreindex_all()")
        _, documents = json.loads((self.root / "index").read_text().splitlines()[-1])
        self.assertEqual([*documents.values()], [{"name": "Kettle", "price": 20}])

    def test_sync_now_wakes_a_retry_and_a_deleted_account_has_no_schedule(self):
        self.start_with([3600])
        (self.root / "down").touch()
        self.work(f"{HEAD}start_pulling(account := Account.objects.create())\nsync_now(account)")
        self.assertEqual(self.states("attempts = 1"), {"ready": 1})
        (self.root / "down").unlink()
        self.work(f"{HEAD}sync_now(Account.objects.get())")
        self.assertTrue((self.root / "pulled-1").exists())
        schedules = "SELECT jitter FROM nobroker_schedule WHERE name LIKE 'pull:%'"
        self.assertEqual(self.query(schedules), [(900,)])
        self.shell(f"{HEAD}Account.objects.all().delete()")
        self.assertEqual(self.query(schedules), [])
