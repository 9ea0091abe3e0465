"""The NOBROKER setting: its valid values, and which apply to which queue."""

from datetime import timedelta

from django.core.exceptions import ImproperlyConfigured
from django.test import SimpleTestCase, override_settings

from django_nobroker import BackoffPolicy, Queue, QueueError, conf
from django_nobroker.checks import check_settings
from django_nobroker.masking.masks import SECRET_KEYS


class CurrentTests(SimpleTestCase):
    def test_defaults_apply_without_settings(self):
        with override_settings(NOBROKER={}):
            settings = conf.current()
        self.assertEqual(settings, conf.Settings())
        options = settings.options("any")
        self.assertEqual(options.visibility_timeout, 30)
        self.assertEqual(options.max_attempts, 21)
        self.assertEqual(options.backoff, BackoffPolicy(1.0, 2.0, 300.0, 0.5))
        self.assertEqual((options.keep_done, options.keep_dead), (86400, None))
        self.assertEqual((options.unknown_grace, options.handler), (3600, None))
        self.assertTrue(settings.notify)

    @override_settings(
        NOBROKER={
            "MAX_ATTEMPTS": 7,
            "KEEP_DONE": 0,
            "QUEUES": {"emails": {"HANDLER": "shop.jobs.send", "MAX_ATTEMPTS": 3}},
        }
    )
    def test_queue_options_extend_the_project_defaults(self):
        emails, other = conf.current().options("emails"), conf.current().options("other")
        self.assertEqual((emails.max_attempts, other.max_attempts), (3, 7))
        self.assertEqual((emails.keep_done, other.keep_done), (0, 0))
        self.assertEqual((emails.handler, other.handler), ("shop.jobs.send", None))

    def test_settings_are_reloaded_when_they_change(self):
        for attempts in (2, 9):
            with override_settings(NOBROKER={"MAX_ATTEMPTS": attempts}):
                self.assertEqual(Queue("emails").options.max_attempts, attempts)
        self.assertEqual(Queue("emails").options.max_attempts, 21)

    @override_settings(
        NOBROKER={
            "VISIBILITY_TIMEOUT": timedelta(minutes=1),
            "KEEP_DONE": timedelta(days=1),
            "KEEP_DEAD": None,
            "BACKOFF": {"base": 5},
        }
    )
    def test_timedeltas_and_dictionaries_are_converted(self):
        options = conf.current().defaults
        self.assertEqual(options.visibility_timeout, 60)
        self.assertEqual((options.keep_done, options.keep_dead), (86400, None))
        self.assertEqual(options.backoff, BackoffPolicy(base=5))

    @override_settings(NOBROKER={"MAX_ATTEMPTS": 7, "QUEUES": {"emails": {"MAX_ATTEMPTS": 3}}})
    def test_queue_arguments_override_the_settings(self):
        queue = Queue("emails", max_attempts=1, visibility_timeout=timedelta(seconds=2))
        self.assertEqual(queue.options.max_attempts, 1)
        self.assertEqual(queue.options.visibility_timeout, 2)


class ProblemTests(SimpleTestCase):
    def assertProblem(self, value, wanted, *words):
        with override_settings(NOBROKER=value):
            [error] = check_settings()
            with self.assertRaises(ImproperlyConfigured) as caught:
                conf.current()
        self.assertEqual(error.id, wanted)
        self.assertTrue(error.is_serious())
        for word in words:
            self.assertIn(word, error.msg)
            self.assertIn(word, str(caught.exception))

    def test_valid_setting_has_no_problems(self):
        with override_settings(NOBROKER={"QUEUES": {"a.b-c_D": {}}, "NOTIFY": False}):
            self.assertEqual(check_settings(), [])

    def test_non_dictionary_setting_is_an_error(self):
        for value in (None, [], "x"):
            with self.subTest(value=value):
                self.assertProblem(value, "nobroker.E001")

    def test_unknown_keys_are_errors_with_suggestions(self):
        self.assertProblem({"MAX_ATEMPTS": 1}, "nobroker.E002", "MAX_ATEMPTS", "MAX_ATTEMPTS")
        self.assertProblem({"CONCURRENCY": 5}, "nobroker.E002", "nobroker_work --concurrency")
        self.assertProblem({"HANDLERS": "a.b"}, "nobroker.E002", "HANDLERS")
        self.assertProblem({"QUEUES": {"a": {"X": 1}}}, "nobroker.E002", "['a']", "'X'")

    def test_project_keys_are_refused_in_a_queue(self):
        for key in ("DATABASE", "NOTIFY", "QUEUES"):
            with self.subTest(key=key):
                self.assertProblem({"QUEUES": {"a": {key: None}}}, "nobroker.E002", key)

    def test_invalid_queue_values_are_errors(self):
        impossible = {
            "VISIBILITY_TIMEOUT": (None, 0, -1, "30", True, float("nan"), float("inf"), 10**12),
            "MAX_ATTEMPTS": (None, 0, 32_768, 1.5, "5", True),
            "TIMEOUT": (0, -1, "5"),
            "UNKNOWN_GRACE": (None, -1, "x"),
            "BACKOFF": (None, 5, {"base": -1}, {"bse": 1}, {"jitter": 2}, []),
            "KEEP_DONE": (-1, "x", float("nan")),
            "KEEP_DEAD": (-1, True),
            "HANDLER": (5, "", "name", len),
        }
        for key, values in impossible.items():
            for value in values:
                with self.subTest(key=key, value=value):
                    self.assertProblem({"QUEUES": {"a": {key: value}}}, "nobroker.E003", key)

    def test_invalid_queues_setting_is_an_error(self):
        self.assertProblem({"QUEUES": []}, "nobroker.E004")
        self.assertProblem({"QUEUES": {"a": "shop.jobs.send"}}, "nobroker.E004", "['a']")
        for name in ("", "a b", "a/b", "é", "x" * 129, 5, "a\n"):
            with self.subTest(name=name):
                self.assertProblem({"QUEUES": {name: {}}}, "nobroker.E005")

    def test_invalid_database_and_notify_are_errors(self):
        self.assertProblem({"DATABASE": "nowhere"}, "nobroker.E006", "nowhere")
        self.assertProblem({"DATABASE": 5}, "nobroker.E006")
        self.assertProblem({"NOTIFY": 1}, "nobroker.E007")

    def test_secret_keys_are_validated_and_normalized(self):
        for value in ("token", ["token", ""], ["--"], [1], None):
            with self.subTest(value=value):
                self.assertProblem({"SECRET_KEYS": value}, "nobroker.E008")
        with override_settings(NOBROKER={"SECRET_KEYS": ["API-Key", "Tax-Number"]}):
            self.assertEqual(conf.current().secret_keys, (*SECRET_KEYS, "taxnumber"))

    def test_metrics_token_is_validated_and_never_shown(self):
        for value in (5, b"x", "two words", "from-a-file\n", "naïve"):
            with self.subTest(value=value):
                self.assertProblem({"METRICS_TOKEN": value}, "nobroker.E009")
        with override_settings(NOBROKER={"METRICS_TOKEN": "s3cret"}):
            self.assertEqual(conf.current().metrics_token, "s3cret")
            self.assertNotIn("s3cret", repr(conf.current()))

    def test_invalid_environment_is_an_error(self):
        for value in ("", 5, "two words", "x" * 37):
            with self.subTest(value=value):
                self.assertProblem({"ENVIRONMENT": value}, "nobroker.E011")

    @override_settings(NOBROKER={"X": 1, "MAX_ATTEMPTS": 0, "QUEUES": {"": {}}})
    def test_all_problems_are_reported_together(self):
        self.assertEqual(
            sorted(error.id for error in check_settings()),
            ["nobroker.E002", "nobroker.E003", "nobroker.E005"],
        )

    @override_settings(NOBROKER={"MAX_ATTEMPTS": 0})
    def test_enqueue_with_invalid_settings_raises(self):
        with self.assertRaisesMessage(ImproperlyConfigured, "MAX_ATTEMPTS"):
            Queue().enqueue({})


class QueueNameTests(SimpleTestCase):
    def test_valid_queue_names_are_accepted(self):
        for name in ("a", "A-z_0.9", "." * 128, "0"):
            with self.subTest(name=name):
                self.assertEqual(conf.checked_queue_name(name), name)

    def test_invalid_queue_names_are_refused(self):
        for name in (
            "",
            "x" * 129,
            "x" * 300,
            "a b",
            "a\n",
            "é",
            "*",
            "a/b",
            "a\x00",
            None,
            5,
            b"a",
        ):
            with self.subTest(name=name), self.assertRaisesMessage(QueueError, "queue name"):
                Queue(name)
