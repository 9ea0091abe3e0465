"""What each route answers, to valid and invalid requests."""

import io
from datetime import UTC, datetime, timedelta
from unittest import mock

from django.db import OperationalError
from django.test import TestCase, override_settings, tag

from django_nobroker import Job, Limit, transitions
from tests.support.rows import expire

from .base import APIMixin, all_rows


class WorkTests(APIMixin, TestCase):
    def test_job_is_enqueued_claimed_and_acked(self):
        pk = self.enqueue(payload={"to": "ann"}, priority=2, max_attempts=3)
        job = self.claim(lease="1m30s")
        expected = {"id": pk, "queue": "images", "payload": '{"to":"ann"}', "attempt": 1}
        expected |= {"max_attempts": 3, "priority": 2, "last_error": ""}
        expected |= dict.fromkeys(["token", "lease_until", "created_at"], mock.ANY)
        self.assertEqual(job, expected)
        self.assertRegex(job["lease_until"], r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z$")
        row = Job.objects.get()
        self.assertEqual(row.lease_expires_at - row.leased_at, timedelta(seconds=90))
        self.claim(204)
        self.assertEqual(self.settle("ack", job), {"ok": True})
        self.settle("ack", job, 409)
        self.assertEqual(self.get(f"jobs/{pk}")["state"], "done")

    @override_settings(USE_TZ=False, TIME_ZONE="Asia/Tokyo")
    def test_times_are_utc_without_use_tz(self):
        pk = self.enqueue(run_at="2999-01-01T09:00:00Z")
        self.assertEqual(self.get(f"jobs/{pk}")["run_at"], "2999-01-01T09:00:00.000Z")
        self.enqueue()
        self.settle("ack", self.claim())

    def test_keep_done_zero_deletes(self):
        self.configure(KEEP_DONE=0)
        pk = self.enqueue()
        self.settle("ack", self.claim())
        self.get(f"jobs/{pk}", status=404)

    def test_higher_priority_is_claimed_first(self):
        low, high = self.enqueue(), self.enqueue(priority=1)
        self.assertEqual([self.claim()["id"], self.claim()["id"]], [high, low])

    def test_job_dies_after_its_last_failure(self):
        self.enqueue(max_attempts=2)
        answer = self.settle("fail", self.claim(), error="smtp down", retry_in=0)
        self.assertEqual(answer, {"state": "ready", "run_at": mock.ANY})
        job = self.claim()
        self.assertEqual((job["attempt"], job["last_error"]), (2, "smtp down"))
        self.assertEqual(self.settle("fail", job, error="\0\ud800" * 9999), {"state": "dead"})
        self.assertEqual(self.queue.dlq()[0].failed_attempts.count(), 2)

    def test_fail_uses_backoff_of_queue(self):
        self.configure(BACKOFF={"base": 600, "max_delay": 600})
        pk = self.enqueue()
        self.settle("fail", self.claim())
        job = self.get(f"jobs/{pk}")
        self.assertEqual((job["state"], job["last_error"]), ("delayed", "failed"))

    def test_extend_moves_the_lease_deadline(self):
        self.enqueue()
        job = self.claim()
        answer = self.settle("extend", job, lease="2h")
        self.assertGreater(answer["lease_until"], job["lease_until"])
        row = Job.objects.get()
        self.assertGreaterEqual(row.lease_expires_at - row.leased_at, timedelta(hours=2))
        self.settle("ack", job)

    def test_release_does_not_count_attempt(self):
        self.enqueue()
        self.settle("release", self.claim())
        self.assertEqual(self.claim()["attempt"], 1)

    def test_late_ack_counts_until_job_is_recovered(self):
        self.enqueue()
        job = self.claim()
        expire(Job.objects.get())
        self.settle("ack", job)


class EnqueueTests(APIMixin, TestCase):
    def test_payloads_reach_handlers_and_clients(self):
        for sent, for_handler, for_client in [
            ('"payload": "Zoë 🍐\\u0000"', "Zoë 🍐\0", "Zoë 🍐\0"),
            ('"payload": "[1]"', "[1]", "[1]"),
            (
                '"payload": { "a b": [1.10, "🍐\\""] }',
                {"a b": [1.1, '🍐"']},
                '{"a b":[1.10,"🍐\\""]}',
            ),
            ('"payload": 0', 0, "0"),
            ('"payload": false', False, "false"),
            ('"payload": null', "", ""),
            ('"payload": {"$base64":"AP8Q"}', '{"$base64":"AP8Q"}', '{"$base64":"AP8Q"}'),
            ('"payload_base64": "aG\\nk="', {"$base64": "aGk="}, "hi"),
        ]:
            with self.subTest(sent):
                answer = self.post("jobs", f' {{{sent}, "queue": "images"}}\n\n', status=201)
                self.assertEqual(self.queue.get(id=answer["id"]).payload, for_handler)
                self.assertEqual(self.claim()["payload"], for_client)

    def test_binary_payload_round_trips_as_base64(self):
        self.enqueue(payload_base64="AP8Q")
        job = self.claim()
        self.assertEqual((job["payload_base64"], job.get("payload")), ("AP8Q", None))

    def test_delay_accepts_seconds_and_duration_strings(self):
        for delay, seconds in [(0.5, 0.5), ("1h30m", 5400), ("1.5s", 1.5), ("+20ms", 0.02)]:
            with self.subTest(delay):
                job = self.queue.get(id=self.enqueue(delay=delay))
                waits = (job.available_at - job.created_at).total_seconds()
                self.assertAlmostEqual(waits, seconds, places=2)

    def test_run_at_sets_the_due_time(self):
        job = self.queue.get(id=self.enqueue(run_at="2999-01-01T02:00:00.000000000+02:00"))
        self.assertEqual(job.available_at, datetime(2999, 1, 1, tzinfo=UTC))
        self.claim(204)
        self.assertEqual(self.enqueue(run_at="0001-01-01T00:00:00+23:00"), self.claim()["id"])

    def test_max_attempts_defaults_to_the_queues(self):
        self.configure(QUEUES={"images": {"MAX_ATTEMPTS": 7}})
        self.assertEqual(self.queue.get(id=self.enqueue(max_attempts=0)).max_attempts, 7)

    def test_duplicate_job_id_returns_the_existing_job(self):
        self.assertEqual(self.enqueue(job_id="a", payload=1), self.enqueue(200, job_id="a"))
        self.assertEqual(Job.objects.get().payload, 1)


class ManageTests(APIMixin, TestCase):
    def ids(self, query):
        return [job["id"] for job in self.get(f"jobs?{query}")["jobs"]]

    @tag("lengthy")
    def test_list_and_stats_show_every_state(self):
        ids = {"dead": self.dead_letter(), "done": self.enqueue()}
        self.settle("ack", self.claim())
        ids |= {"running": self.enqueue(), "ready": self.enqueue()}
        ids |= {"delayed": self.enqueue(delay="1h"), "cancelled": self.enqueue()}
        self.claim()
        self.queue.cancel(id=ids["cancelled"])
        self.assertEqual({job["state"]: job["id"] for job in self.get("jobs")["jobs"]}, ids)
        for state, pk in ids.items():
            self.assertEqual(self.ids(f"state={state}&queue=&limit="), [pk])
        self.assertEqual(self.ids(f"after={ids['dead']}&limit=1"), [ids["done"]])
        self.assertEqual(self.ids("queue=videos"), [])
        row = dict.fromkeys(["ready", "delayed", "running", "dead", "done"], 1)
        row |= {"queue": "images", "oldest_due": self.get(f"jobs/{ids['ready']}")["run_at"]}
        self.assertEqual(self.get("stats")["queues"], [row | {"expired": 0}])
        expire(Job(pk=ids["running"]))
        self.assertEqual(self.get("stats")["queues"], [row | {"expired": 1, "running": 0}])

    @tag("lengthy")
    def test_page_size_has_a_default_and_a_maximum(self):
        self.queue.enqueue_many(range(1001))
        self.assertEqual([len(self.ids("")), len(self.ids("limit=5000"))], [100, 1000])

    def test_retry_requeues_one_dead_job(self):
        pk = self.dead_letter()
        self.post(f"jobs/{pk}/retry")
        self.post(f"jobs/{pk}/retry", status=404)
        self.assertEqual(self.claim()["attempt"], 1)

    def test_retry_and_purge_apply_to_whole_queues(self):
        for queue in ("images", "images", "videos"):
            self.dead_letter(queue)
        self.assertEqual(self.post("purge", {"state": "done"}), {"deleted": 0})
        self.assertEqual(self.post("purge", {"state": "dead", "queue": "videos"}), {"deleted": 1})
        self.assertEqual(self.post("retry", {"queue": "videos"}), {"retried": 0})
        self.assertEqual(self.post("retry"), {"retried": 2})

    def test_retry_of_all_leaves_out_a_dead_letter_whose_subject_was_cancelled(self):
        self.dead_letter("images")
        Job.objects.update(subject="order:7")
        Job.objects.about("order:7").cancel()
        self.assertEqual(self.post("retry"), {"retried": 0})

    def test_deleting_a_running_job_revokes_its_lease(self):
        pk = self.enqueue()
        job = self.claim()
        self.request("DELETE", f"jobs/{pk}")
        self.request("DELETE", f"jobs/{pk}", status=404)
        self.settle("ack", job, 409)

    def test_health_needs_no_token(self):
        answer = self.get("health", client=None)
        self.assertEqual(answer, {"ok": True, "version": mock.ANY, "format_version": 1})

    def test_openapi_names_the_fields_of_answers(self):
        document = self.get("openapi.json", client=None)
        self.assertEqual(document["servers"], [{"url": "/jobs"}])
        answers = {"Job": self.get(f"jobs/{self.enqueue()}"), "ClaimedJob": self.claim()}
        answers["Queue"] = self.get("stats")["queues"][0]
        for name, answer in answers.items():
            required = document["components"]["schemas"][name]["required"]
            self.assertCountEqual(required, answer.keys() - {"payload"})


class BadInputTests(APIMixin, TestCase):
    def setUp(self):
        super().setUp()
        self.dead_letter()
        self.enqueue()
        self.before = all_rows()

    def tearDown(self):
        self.assertEqual(all_rows(), self.before)

    def test_invalid_bodies_are_bad_requests(self):
        payloads = ["NaN", "9" * 5000, "[" * 501 + "]" * 501, "[" * 200_000 + "]" * 200_000]
        bodies = ["", "{not json", "[]", "null", b"\xff", '{"queue": "images"} trailing']
        for body in bodies + [f'{{"queue": "images", "payload": {one}}}' for one in payloads]:
            with self.subTest(body[:50]):
                self.post("jobs", body, status=400)

    def test_invalid_fields_are_named_in_the_error(self):
        for name, values in {
            "queue": ["", None, 1, "a b", "images\n", "x" * 129, ["images"]],
            "task": ["os.system"],
            "client": ["foreign"],
            "delay": ["soon", "5", "", -5, "-1s", True, 10**400, "9" * 400 + "h", []],
            "run_at": ["tomorrow", "2030-01-01T09:00:00", "9999-12-31T23:59:59-23:00", 0],
            "priority": [101, 1.5, "1", True],
            "max_attempts": [-1, 10**20],
            "payload_base64": ["a", "é", "*AP8Q", 1],
            "job_id": ["", "\0", "\ud800", "x" * 191, 1],
        }.items():
            for value in values:
                with self.subTest(name=name, value=ascii(value)):
                    answer = self.post("jobs", {"queue": "images", name: value}, status=400)
                    self.assertIn(name, answer["error"])

    def test_payload_that_does_not_fit_a_gate_key_is_refused(self):
        self.configure(QUEUES={"images": {"GATES": {"limit": Limit(1, key="{size:.0f}")}}})
        for payload in ("text", {}, {"size": "large"}, {"size": 10**400}):
            self.enqueue(400, payload=payload)

    def test_conflicting_fields_are_refused(self):
        self.enqueue(400, payload="", payload_base64="")
        self.enqueue(400, delay=1, run_at="2999-01-01T00:00:00Z")

    def test_invalid_parameters_of_other_routes_are_refused(self):
        self.claim(400, lease=0)
        self.post("purge", {"state": "ready"}, status=400)
        self.post("retry", {"state": "done"}, status=400)
        self.post("jobs/1/ack", status=400)
        for path in ["/abc", "/0", f"/{2**63}", "?state=waiting", "?limit=0", "?queue=%00"]:
            self.get(f"jobs{path}", status=400)

    def test_unknown_route_and_method_return_json_errors(self):
        self.post("nothing", status=404)
        self.assertIn("error", self.client.get("/jobs/v2/jobs").json())
        self.request("PUT", "jobs", status=405)
        self.assertEqual(self.client.put("/jobs/v1/jobs")["Allow"], "POST, GET")

    def test_body_over_the_limit_is_refused(self):
        self.enqueue(413, payload="x" * 2**20)
        self.configure(API_MAX_BODY=20)
        self.post("retry", '{"queue": "videos"}'.ljust(20))
        self.post("retry", '{"queue": "videos"}'.ljust(21), status=413)

    def test_missing_body_does_not_mean_all_queues(self):
        self.post("retry", status=400, CONTENT_LENGTH="19", **{"wsgi.input": io.BytesIO()})
        self.post("retry", status=411, HTTP_TRANSFER_ENCODING="chunked")
        server = {"wsgi.input": io.BytesIO(b'{"queue": "videos"}'), "wsgi.input_terminated": True}
        self.post("retry", HTTP_TRANSFER_ENCODING="chunked", **server)

    def test_database_error_is_a_503_without_details(self):
        with mock.patch.object(transitions, "lease", side_effect=OperationalError("host db1")):
            self.assertNotIn("db1", self.claim(503)["error"])
