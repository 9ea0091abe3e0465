"""Who may do what."""

from unittest import mock

from django.conf import settings
from django.contrib.auth.models import User
from django.db import connection
from django.test import Client, SimpleTestCase, TestCase, modify_settings, tag

from django_nobroker import Job, conf
from django_nobroker.api.views import router
from django_nobroker.values import recurrence
from tests.support.rows import alter, insert

from .base import CLIENTS, RIGHTS, APIMixin, all_rows

QUEUE = {"queue": "images"}
# Method, path, body, the right it needs, its status, and the status for another queue's client.
ROUTES = [
    ("POST", "jobs", QUEUE, "enqueue", 201, 403),
    ("POST", "claim", QUEUE, "work", 200, 403),
    ("POST", "jobs/<id>/ack", None, "work", 200, 409),
    ("POST", "jobs/<id>/fail", None, "work", 200, 409),
    ("POST", "jobs/<id>/extend", None, "work", 200, 409),
    ("POST", "jobs/<id>/release", None, "work", 200, 409),
    ("GET", "jobs", "", "manage", 200, 200),
    ("GET", "jobs/<id>", "", "manage", 200, 404),
    ("DELETE", "jobs/<id>", "", "manage", 200, 404),
    ("POST", "jobs/<id>/retry", "", "manage", 200, 404),
    ("POST", "retry", QUEUE, "manage", 200, 403),
    ("POST", "purge", {**QUEUE, "state": "dead"}, "manage", 200, 403),
    ("GET", "stats", "", "manage", 200, 200),
]


class RightsTests(APIMixin, TestCase):
    def test_all_routes_are_listed(self):
        listed = {(method, f"v1/{path}") for method, path, *_ in ROUTES}
        routes = {(method, path) for path, methods in router.paths.items() for method in methods}
        self.assertEqual(routes - listed, {("GET", "v1/health"), ("GET", "v1/openapi.json")})

    @tag("exhaustive")
    def test_every_route_enforces_each_clients_rights(self):
        for method, path, body, right, allowed, foreign in ROUTES:
            with self.subTest(method=method, path=path):
                pk = self.dead_letter()
                self.enqueue()
                if body is None:
                    job = self.claim(client="work")
                    pk, body = job["id"], {"token": job["token"]}
                request = (method, path.replace("<id>", str(pk)), body)
                before = all_rows()
                refused = {None: 401, "wrong": 401, "äll": 401, "foreign": foreign}
                refused |= {other: 403 for other in RIGHTS if other != right}
                for client, status in refused.items():
                    self.request(*request, client=client, status=status)
                self.assertEqual(all_rows(), before)
                self.request(*request, client=right, status=allowed)

    @tag("exhaustive")
    @modify_settings(
        MIDDLEWARE={"append": "django.contrib.auth.middleware.LoginRequiredMiddleware"}
    )
    def test_api_works_behind_csrf_login_and_atomic_requests(self):
        self.client = Client(enforce_csrf_checks=True)
        with mock.patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True):
            self.test_every_route_enforces_each_clients_rights()
            self.get("health", client=None)

    def assert_sees_nothing(self, client):
        self.assertEqual(self.get("jobs", client=client), {"jobs": []})
        self.assertEqual(self.get("stats", client=client), {"queues": []})
        self.assertEqual(self.post("retry", client=client), {"retried": 0})
        self.assertEqual(self.post("purge", {"state": "dead"}, client=client), {"deleted": 0})

    def test_foreign_queues_are_invisible(self):
        self.dead_letter()
        self.assert_sees_nothing("foreign")
        self.get("jobs?queue=images", client="foreign", status=403)

    def test_tasks_are_invisible(self):
        pk = self.dead_letter()
        alter(Job(pk=pk), task="shop.tasks.bill")
        insert(queue="images", task="shop.tasks.bill", job_id="bill")
        self.assert_sees_nothing("all")
        self.get(f"jobs/{pk}", status=404)
        self.request("DELETE", f"jobs/{pk}", status=404)
        self.post(f"jobs/{pk}/retry", status=404)
        self.enqueue(409, job_id="bill")
        self.claim(204)
        self.assertEqual(self.enqueue(), self.claim()["id"])

    def test_cannot_take_key_of_periodic_job(self):
        self.enqueue(400, job_id=f"{recurrence.SUBJECT}nightly 2999-01-01T00:00:00Z")

    def test_api_is_closed_by_default(self):
        with self.settings(NOBROKER={}):
            self.get("stats", status=401)

    def test_empty_token_disables_client(self):
        self.configure(API_CLIENTS={"all": CLIENTS["all"] | {"TOKEN": ""}})
        self.get("stats", client=" ", status=401)

    def test_session_is_ignored(self):
        self.client.force_login(User.objects.create_superuser("ann"))
        self.get("stats", client=None, status=401)

    def test_cross_origin_requests_are_refused(self):
        self.post("jobs", QUEUE, status=403, HTTP_SEC_FETCH_SITE="cross-site")
        self.post("jobs", QUEUE, status=403, HTTP_ORIGIN="https://example.org")
        self.post("jobs", QUEUE, status=201, HTTP_ORIGIN="http://testserver")


class LeaseTokenTests(APIMixin, TestCase):
    def setUp(self):
        super().setUp()
        self.queue.enqueue_many([1, 2])
        self.job = self.claim()

    def assert_refused(self, token, client="all"):
        before = all_rows()
        for action in ("ack", "fail", "extend", "release"):
            self.settle(action, self.job | {"token": token}, 409, client)
        self.assertEqual(all_rows(), before)

    def test_invalid_token_is_refused(self):
        for token in ("1", "1:", "é:\ud800", self.job["token"][:-1]):
            self.assert_refused(token)

    @tag("dialect")
    def test_token_of_another_job_is_refused(self):
        self.assert_refused(self.claim()["token"])

    def test_token_of_another_client_is_refused(self):
        self.assert_refused(self.job["token"], client="work")

    def test_token_of_an_earlier_lease_is_refused(self):
        self.settle("release", self.job)
        self.assertEqual(self.claim()["id"], self.job["id"])
        self.assert_refused(self.job["token"])

    def test_token_survives_secret_key_rotation_with_fallbacks(self):
        old = settings.SECRET_KEY
        with self.settings(SECRET_KEY="new"):
            self.assert_refused(self.job["token"])
            with self.settings(SECRET_KEY_FALLBACKS=[old]):
                self.settle("ack", self.job)


class SettingsTests(SimpleTestCase):
    def test_invalid_clients_are_reported_without_their_token(self):
        valid = {"TOKEN": "s3cret", "QUEUES": ["images"], "ALLOW": ["work"]}
        changes = [{"TOKEN": "s3cret\n"}, {"QUEUES": "images"}, {"QUEUES": ["*"]}]
        changes += [{"ALLOW": ["admin"]}, {"ALLOW": [[]]}, {"RIGHTS": []}]
        for clients in [
            [valid],
            {"a": "s3cret"},
            {"a b": valid},
            {"a": {"TOKEN": "s3cret"}},
            {"a": valid, "b": valid},
            *({"a": valid | change} for change in changes),
        ]:
            with self.subTest(clients), self.settings(NOBROKER={"API_CLIENTS": clients}):
                [problem] = conf.problems()
                self.assertEqual(problem.id, "nobroker.E060")
                self.assertNotIn("s3cret", problem.message)

    def test_invalid_body_limit_is_reported(self):
        with self.settings(NOBROKER={"API_MAX_BODY": "1MB"}):
            self.assertEqual([problem.id for problem in conf.problems()], ["nobroker.E061"])
