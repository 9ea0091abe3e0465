"""The recipe for monthly billing, as pasted: by the provider's ledger, each month is paid once."""

from unittest import skipUnless

from django.db import connection
from django.test import tag

from .bad_day.site import CUSTOMERS, TENANTS
from .project import GuideTestCase

STORIES = "tests.docs.billing.stories"
FILES = {
    "shop.provider": "from tests.docs.billing.provider import charge, is_paid",
    "shop.models": """
from django.db import models

class Subscription(models.Model):
    customer = models.TextField()
    interval = models.TextField(default="1 month")
    zone = models.TextField(default="UTC")
    start = models.DateTimeField()
    end = models.DateTimeField(null=True)
""",
}
SETTINGS = 'DATABASE_ROUTERS = []\nNOBROKER["MIDDLEWARE"] = []' + TENANTS.format(apps=["shop"])
# What the guide's comment tells a site with django-tenants to change.
WITH_SCHEMA = {
    "billing:{sub.pk}": "billing:{connection.schema_name}:{sub.pk}",
    "from . import provider": "from django.db import connection\nfrom . import provider",
}


class BillingTests(GuideTestCase):
    @tag("any-database")
    def test_stories_of_one_site(self):
        self.paste("periodic-jobs", files=FILES)
        self.manage("makemigrations", "shop")
        self.assertIn("Ran 10 tests", self.manage("test", f"{STORIES}.OneSite"))

    @tag("faults")
    @skipUnless(connection.vendor == "postgresql", "django-tenants needs PostgreSQL")
    def test_two_tenants_with_the_same_ids(self):
        apps = ["shop", "customers"]
        files = FILES | {"customers.models": CUSTOMERS}
        self.paste("periodic-jobs", apps, files=files, settings=SETTINGS, changes=WITH_SCHEMA)
        self.manage("makemigrations", *apps)
        self.assertIn("Ran 1 test", self.manage("test", f"{STORIES}.TwoTenants"))
