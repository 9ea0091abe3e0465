"""The recipe for row-level security, as pasted: a job sees its tenant's rows, and no others."""

import json
import secrets
from unittest import skipUnless

from django.db import connection
from django.test import tag

from tests.concurrency.programs.pooler import PGBOUNCER, start_pooler

from .project import GuideTestCase

MODELS = """
from django.db import models

class Invoice(models.Model):
    tenant = models.TextField()
"""
SETTINGS = """
ALLOWED_HOSTS = ["testserver"]
ROOT_URLCONF = "tests.docs.tenant_jobs"
INSTALLED_APPS += ["django_celery_results"]
CELERY_BROKER_URL = "nobroker://"
CELERY_RESULT_BACKEND = "django-db"
CELERY_WORKER_POOL = "threads"
NOBROKER["CELERY_APP"] = "tests.docs.tenant_jobs.app"
NOBROKER["BACKOFF"] = {"base": 0}
"""
# Without the health checks, the pool could hand a cut connection to another job.
POOL = """
DATABASES["default"]["CONN_MAX_AGE"] = 0
DATABASES["default"]["OPTIONS"]["pool"] = {"min_size": 2, "max_size": 20}
DATABASES["default"]["CONN_HEALTH_CHECKS"] = True
"""
BOUNCER = """
DATABASES["default"].update(HOST="127.0.0.1", PORT={})
NOBROKER["NOTIFY"] = False
"""
SHARED = ("--concurrency", 12, "--shared-connections", 3)


@tag("faults")
@skipUnless(connection.vendor == "postgresql", "row-level security is PostgreSQL's own")
class RowSecurityTests(GuideTestCase):
    def setUp(self):
        role = f"guides_{secrets.token_hex(6)}"
        password = secrets.token_hex(12)
        self.on_server(f"CREATE USER {role} PASSWORD '{password}'")
        self.addCleanup(self.on_server, f"DROP USER {role}")
        super().setUp()
        self.on_server(f"ALTER DATABASE {self.database['NAME']} OWNER TO {role}")
        self.database |= {"USER": role, "PASSWORD": password}
        self.scene = self.root

        # The guide's migration follows the reader's first one.
        self.paste("tenants", until="", files={"shop.models": MODELS})
        self.manage("makemigrations", "shop")
        self.options = {
            "files": {"shop.models": MODELS},
            "changes": {'["USER"] = "shop"': f'["USER"] = "{role}"'},
        }
        self.start("tenants", settings=SETTINGS, **self.options)
        self.call("add_rows")

    def call(self, name):
        return self.shell(f"from tests.docs import tenant_jobs\nresult = tenant_jobs.{name}()")

    def looks(self):
        path = self.root / "looks"
        return list(map(json.loads, path.read_text().splitlines())) if path.exists() else []

    def assert_own_rows_only(self):
        wrong = [(case, seen) for case, expected, seen in self.looks() if seen != expected]
        self.assertEqual(wrong, [])

    def run_all_jobs(self, settings, *options):
        self.paste("tenants", settings=SETTINGS + settings, **self.options)
        (self.root / "looks").write_text("")
        count = self.call("enqueue_all")
        worker = self.worker(*options)
        self.wait_for(lambda: self.states().keys() <= {"done", "dead"})
        self.stop(worker)
        self.assert_own_rows_only()
        self.assertEqual(self.states().keys(), {"done"}, self.log)
        self.assertEqual(len(self.looks()), count)
        # Only an atomic job loses an attempt with its connection.
        self.assertEqual(self.states("attempts > 1 AND task NOT LIKE %s", ["%atomic%"]), {})

    def test_jobs_keep_their_tenant_while_connections_are_cut(self):
        for settings, options in [("", ()), (POOL, SHARED)]:
            with self.subTest(settings=settings, options=options):
                self.run_all_jobs(settings, *options)

    @skipUnless(PGBOUNCER, "needs pgbouncer")
    def test_jobs_keep_their_tenant_behind_pgbouncer(self):
        port = start_pooler(self, "transaction", 4, self.database)
        self.run_all_jobs(BOUNCER.format(port), *SHARED)

    def test_jobs_of_requests_keep_their_tenant_through_a_kill_and_a_deploy(self):
        self.call("send_requests")
        killed = self.worker(*SHARED)
        self.wait_for(lambda: len(self.looks()) == 8)
        self.kill(killed)
        self.recover()
        stopped = self.worker(*SHARED, "--shutdown-timeout", 0)
        self.wait_for(lambda: len(self.looks()) == 16)
        self.stop(stopped)
        (self.root / "go").touch()
        self.worker(*SHARED)
        self.wait_for(lambda: self.states() == {"done": 8})
        self.assertEqual(len(self.looks()), 32)
        self.assert_own_rows_only()
