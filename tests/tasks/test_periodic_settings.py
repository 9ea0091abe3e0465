"""What may stand in PERIODIC, and what the checks say of anything else."""

import unittest
from datetime import timedelta

from django.test import SimpleTestCase, override_settings

from django_nobroker.checks import check_settings
from django_nobroker.tasks import SUPPORTED
from django_nobroker.tasks.periodic import check_periodic, wanted

GOOD = {"queue": "sync", "payload": {"all": True}, "every": 300}


def setting(schedules):
    return override_settings(NOBROKER={"PERIODIC": schedules})


class PeriodicSettingTests(SimpleTestCase):
    def check(self, entry, name="x"):
        with setting({name: entry, "good": GOOD}):
            # The others go on.
            self.assertIsNotNone(wanted().schedules["good"])
            return [(message.id, message.msg) for message in check_periodic()]

    def test_valid_entries_pass(self):
        for entry in (
            GOOD,
            {"queue": "sync", "cron": "*/60 */24 * * *"},
            {"payload": None, "every": timedelta(minutes=5), "priority": -5, "overlap": True},
            {"payload": 1, "cron": "0 7 * * 1-5", "timezone": "Asia/Kathmandu"},
        ):
            with self.subTest(entry=entry):
                self.assertEqual(self.check(entry), [])

    def test_invalid_entry_is_reported_with_advice(self):
        for change, said in (
            ({"every": 0}, "['x']['every'] must be an integer from 1 to"),
            ({"cron": "0 7 * * *"}, "must have either 'every' or 'cron', but not both"),
            ({"timezone": "UTC"}, "can only be used with 'cron'"),
            ({"every": ..., "cron": "0 0 31 2 *"}, "Bad day-of-month"),
            ({"every": ..., "cron": "0 0 */40 * 5#5"}, "it never matches a date"),
            ({"every": ..., "cron": "0 0 1 1 * 2026 7"}, "must have five fields"),
            (
                {"every": ..., "cron": "0 7 * * *", "timezone": "Berlin"},
                "Use a name like 'Europe/Berlin'",
            ),
            ({"every": ...}, "must have either 'every' or 'cron'"),
            ({"payload": ..., "queue": ...}, "must have a 'task', or a 'queue'"),
            ({"task": "a.b"}, "cannot have both"),
            ({"payload": {1, 2}}, "set"),
            ({"args": [1]}, "can only be used with 'task'"),
            ({"queue": "a b"}, "is not a valid queue name"),
            ({"priority": 101}, "from -100 to 100"),
            ({"overlap": "no"}, "must be True or False"),
            ({"interval": 5}, "has an unknown key 'interval'. Valid options are task,"),
        ):
            entry = {key: value for key, value in {**GOOD, **change}.items() if value is not ...}
            with self.subTest(change=change):
                [(number, message)] = self.check(entry)
                self.assertEqual(number, "nobroker.E031")
                self.assertIn(said, message)

    def test_names_and_entries_of_other_types_are_errors(self):
        for entry, name in ((5, "x"), (GOOD, ""), (GOOD, 7), (GOOD, "a\0b")):
            with self.subTest(entry=entry, name=name):
                self.assertEqual(
                    [number for number, _ in self.check(entry, name)], ["nobroker.E031"]
                )

    def test_step_larger_than_its_field_fails_the_check(self):
        for cron in ("*/120 * * * *", "0-59/90 * * * *", "0 */36 * * *", "0 0 */45 * *"):
            with self.subTest(cron):
                [(number, message)] = self.check({"queue": "sync", "cron": cron})
                self.assertEqual(number, "nobroker.E032")
                self.assertIn("use 'every'", message)

    def test_setting_must_be_a_dictionary(self):
        with setting([GOOD]):
            self.assertEqual([message.id for message in check_settings()], ["nobroker.E030"])
            self.assertEqual(check_periodic(), [])

    def test_the_same_settings_have_the_same_fingerprint(self):
        with setting({"a": GOOD, "b": GOOD}):
            first = wanted().fingerprint
        with setting({"b": dict(reversed(GOOD.items())), "a": GOOD}):
            self.assertEqual(wanted().fingerprint, first)
        with setting({"a": GOOD}):
            self.assertNotEqual(wanted().fingerprint, first)

    @unittest.skipUnless(SUPPORTED, "needs a tasks framework")
    def test_task_entries_are_checked(self):
        for entry, found in (
            ({"task": "tests.task_samples.add", "args": [1]}, None),
            ({"task": "tests.task_samples.add"}, ("E031", "missing a required argument: 'a'")),
            ({"task": "os.system", "args": ["ls"]}, ("E031", "standard library")),
            ({"task": "tests.support.work.work"}, ("E031", "not a Task")),
            ({"task": "tests.task_samples.gone"}, ("W030", "cannot be imported")),
            ({"task": "tests.support.broken.task"}, ("W030", "cannot be imported")),
            ({"task": 5}, ("E031", "dotted path")),
        ):
            with self.subTest(entry=entry):
                messages = self.check({**entry, "every": 60})
                self.assertEqual(len(messages), 0 if found is None else 1)
                if found is not None:
                    self.assertEqual(messages[0][0], f"nobroker.{found[0]}")
                    self.assertIn(found[1], messages[0][1])
