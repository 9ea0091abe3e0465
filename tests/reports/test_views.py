"""Metrics and health over HTTP: closed to strangers, and right for those who may look."""

from unittest import mock

from django.contrib.auth.models import Permission, User
from django.db import OperationalError, connections
from django.test import TestCase, override_settings, tag
from django.urls import include, path

from django_nobroker import Queue, views
from django_nobroker.db.clock import Ahead
from tests.support.rows import alter

TOKEN = "s3cret-of-the-monitor"
PAGES = ("metrics", "health", "health/live", "health/ready")

urlpatterns = [path("nobroker/", include("django_nobroker.urls"))]


@override_settings(ROOT_URLCONF="tests.reports.test_views", NOBROKER={"METRICS_TOKEN": TOKEN})
class ViewCase(TestCase):
    def get(self, page, token=TOKEN):
        headers = {} if token is None else {"Authorization": f"Bearer {token}"}
        return self.client.get(f"/nobroker/{page}", headers=headers)


@tag("exhaustive")
class AccessTests(ViewCase):
    def statuses(self, token=None):
        return {self.get(page, token).status_code for page in PAGES}

    def test_token_grants_access(self):
        self.assertEqual(self.statuses(TOKEN), {200})

    def test_wrong_or_missing_token_is_refused(self):
        for token in (None, "", "wrong", TOKEN[:-1], TOKEN + "x", "naïve"):
            with self.subTest(token=token):
                self.assertEqual(self.statuses(token), {401})

    def test_no_token_is_accepted_if_none_is_configured(self):
        for setting in ({}, {"METRICS_TOKEN": None}, {"METRICS_TOKEN": ""}):
            with self.subTest(setting=setting), override_settings(NOBROKER=setting):
                for token in (None, "", "None"):
                    self.assertEqual(self.statuses(token), {401})

    def test_view_permission_grants_access(self):
        ann = User.objects.create_user("ann")
        self.client.force_login(ann)
        self.assertEqual(self.statuses(), {401})
        ann.user_permissions.add(Permission.objects.get(codename="view_job"))
        self.assertEqual(self.statuses(), {200})

    @override_settings(
        MIDDLEWARE=[
            "django.contrib.sessions.middleware.SessionMiddleware",
            "django.contrib.auth.middleware.AuthenticationMiddleware",
            "django.contrib.auth.middleware.LoginRequiredMiddleware",
        ]
    )
    def test_a_monitor_is_not_sent_to_the_login_page(self):
        self.assertEqual(self.statuses(TOKEN), {200})

    @override_settings(MIDDLEWARE=[])
    def test_token_works_without_the_auth_app(self):
        self.assertEqual(self.statuses(), {401})
        self.assertEqual(self.statuses(TOKEN), {200})

    def test_endpoints_are_read_only_and_uncached(self):
        token = {"Authorization": f"Bearer {TOKEN}"}
        self.assertEqual(self.client.post("/nobroker/metrics", headers=token).status_code, 405)
        self.assertIn("no-store", self.get("metrics")["Cache-Control"])


class AnswerTests(ViewCase):
    def test_metrics_are_served_in_prometheus_format(self):
        Queue("mail").enqueue(1)
        response = self.get("metrics")
        self.assertIn("version=0.0.4", response["Content-Type"])
        self.assertContains(response, 'nobroker_jobs{queue="mail",state="ready"} 1\n')

    @tag("lengthy")
    def test_a_missing_worker_takes_no_web_server_out_of_service(self):
        job = Queue("mail").enqueue(1)
        self.assertEqual(self.get("health").status_code, 200)
        alter(job, available_at=Ahead(-200))
        self.assertEqual(self.get("health").status_code, 503)
        response = self.get("health/ready")
        self.assertEqual((response.status_code, response.json()["ok"]), (200, False))

    def test_only_the_liveness_probe_passes_without_the_database(self):
        away = OperationalError("away")
        with (
            mock.patch("django_nobroker.sql.table_version.version", side_effect=away),
            mock.patch.object(views, "text", side_effect=away),
        ):
            statuses = [self.get(page).status_code for page in PAGES]
        self.assertEqual(statuses, [503, 503, 200, 503])

    def test_live_asks_no_database(self):
        with self.assertNumQueries(0):
            self.get("health/live")

    def test_no_transaction_is_begun_on_any_database(self):
        """Else each page would fail where ATOMIC_REQUESTS is on and a database is away."""
        aliases = set(connections)
        for view in (views.metrics, views.health, views.ready, views.live):
            self.assertEqual(view._non_atomic_requests, aliases)
