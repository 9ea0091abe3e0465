"""The project in which a recipe's stories run."""

from django.db import connection

from tests.docs.project import GuideTestCase

UUID_KEY = "id = models.UUIDField(primary_key=True, default=__import__('uuid').uuid4)"
ACCOUNTS = f"""
from django.contrib.auth.models import AbstractUser
from django.db import models

class Member(AbstractUser):
    {UUID_KEY}
"""
CUSTOMERS = """
from django_tenants.models import DomainMixin, TenantMixin

class Customer(TenantMixin): ...

class Domain(DomainMixin): ...
"""
SETTINGS = """
import django

AUTH_USER_MODEL = "accounts.Member"
MEDIA_ROOT = BASE_DIR / "media"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
ALLOWED_HOSTS = ["testserver"]
DEBUG = False
if django.VERSION >= (6, 1):
    MAILERS = {"default": {"BACKEND": "tests.docs.bad_day.service.MailBackend"}}
else:
    EMAIL_BACKEND = "tests.docs.bad_day.service.MailBackend"
NOBROKER["MIDDLEWARE"] = ["tests.docs.bad_day.faults.CrashMiddleware"]
DATABASES["replica"] = DATABASES["default"] | {"OPTIONS": {}}
DATABASE_ROUTERS = ["tests.docs.bad_day.faults.ReplicaRouter"]
"""
TENANTS = """
INSTALLED_APPS += ["django_tenants"]
TENANT_APPS = {apps!r}
SHARED_APPS = [app for app in INSTALLED_APPS if app not in TENANT_APPS]
TENANT_MODEL = "customers.Customer"
TENANT_DOMAIN_MODEL = "customers.Domain"
DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"
DATABASE_ROUTERS += ["django_tenants.routers.TenantSyncRouter"]
NOBROKER["MIDDLEWARE"] += ["django_nobroker.middleware.DjangoTenantsMiddleware"]
"""
PLAY = """
import unittest
from django.core.management import call_command

call_command("makemigrations", *{apps!r}, interactive=False, verbosity=0)
call_command("migrate", verbosity=0)
outcome = unittest.TextTestRunner().run(unittest.defaultTestLoader.loadTestsFromNames({stories!r}))
raise SystemExit(not outcome.wasSuccessful() or outcome.testsRun == len(outcome.skipped))
"""


class BadDayTestCase(GuideTestCase):
    def play(self, guide, *stories, apps=("shop",), tenants=False, **options):
        """Paste a guide, and run the stories with these dotted names. See `paste()` for options.

        With `tenants`, the apps are in django-tenants' schemas, and the users are shared. That
        needs PostgreSQL, so give the test the tag `faults`.
        """
        files = {"accounts.models": ACCOUNTS} | options.pop("files", {})
        settings = SETTINGS
        shared = ["accounts"]
        if tenants:
            if connection.vendor != "postgresql":
                self.skipTest("django-tenants needs PostgreSQL")
            files["customers.models"] = CUSTOMERS
            settings += TENANTS.format(apps=list(apps))
            shared.append("customers")
        settings += options.pop("settings", "")
        self.paste(guide, [*shared, *apps], files=files, settings=settings, **options)
        self.write("script", PLAY.format(apps=[*shared, *apps], stories=stories))
        self.manage("shell", "--no-imports", "-c", "import script")
