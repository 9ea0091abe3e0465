"""`manage.py check` finds mistakes in tasks that nothing has imported yet."""

import json
import sys
import tempfile
from itertools import product
from pathlib import Path
from types import ModuleType
from unittest import mock, skipIf

import django
from django.conf import settings
from django.core.checks import run_checks
from django.test import SimpleTestCase, TransactionTestCase, tag
from django.test.utils import extend_sys_path

from django_nobroker import Job, Limit, Queue, conf, task
from django_nobroker.db.clock import Ahead
from django_nobroker.gates import Gates
from django_nobroker.masking.masks import secrets_in
from django_nobroker.models.tickets import shown
from django_nobroker.tasks import FRAMEWORK
from django_nobroker.tasks.shown_keys import check_shown_keys
from django_nobroker.transitions.gates.keys import Keys
from tests.support.processes import finish, spawn
from tests.support.rows import alter, seen_expired
from tests.support.work import states
from tests.task_samples import add


@task
def count_stock(warehouse): ...


MODULE = f"""
from dataclasses import dataclass
from uuid import UUID
from django.db import transaction
from {FRAMEWORK} import task
from django_nobroker import Limit, Rate, Unique, policy

@task
@policy(rate=Rate(5, per=60, key="api:{{{{shop}}}}"))
def search(shop): ...

@dataclass
class Point: ...

@task
def takes_one(dead_id): ...

@task
def takes_two(dead_id, error): ...

@task
@policy({{}})
def sample({{}}): ...
"""
WITHOUT_BACKPORT = """
import sys, types
sys.modules["django_tasks"] = {}
import django
from django.conf import settings
settings.INSTALLED_APPS.remove("testproject.shop")  # It defines tasks.
django.setup()
from django.core.checks import run_checks
from django.test import override_settings
from django_nobroker import Worker, backend, testing
with override_settings(NOBROKER=dict(PERIODIC=dict(a=dict(task="a.b", every=60)))):
    print(*(f"{{one.id}} {{'django-tasks>=0.12' in str(one)}}" for one in run_checks()))
with override_settings(TASKS=dict(default=dict(BACKEND="other.Backend"))):
    assert run_checks() == []
try:
    backend.NobrokerBackend("default", dict())
except django.core.exceptions.ImproperlyConfigured as error:
    print("refused:", error)
Worker("default", print, idle_timeout=0.1).run(inline=True)
"""


class PolicyCheckTests(SimpleTestCase):
    def check(self, options, parameters=""):
        with tempfile.TemporaryDirectory() as root, extend_sys_path(root):
            app = Path(root, "checked")
            app.mkdir()
            (app / "tasks.py").write_text(MODULE.format(options, parameters))
            try:
                with self.modify_settings(INSTALLED_APPS={"append": "checked"}):
                    return "\n".join(map(str, run_checks()))
            finally:
                sys.modules.pop("checked.tasks", None)
                del sys.modules["checked"]

    def test_valid_policies_pass(self):
        self.assertEqual(self.check("typed=True, on_dead=takes_one", "key: list['UUID']"), "")
        with self.settings(NOBROKER={"QUEUES": {"failures": {}}}):
            self.assertEqual(self.check("on_dead='failures'"), "")

    @tag("lengthy")
    def test_unusable_annotation_is_an_error(self):
        for annotation in ("'Missing'", "UUID | str", "tuple[UUID, int]", "dict[UUID, int]"):
            found = self.check("typed=True", f"key: {annotation}")
            self.assertRegex(found, "E050.*checked.tasks.sample.*parameter 'key'")

    @tag("lengthy")
    def test_typed_task_with_a_model_fails_the_check(self):
        model = "__import__('pydantic').RootModel[int]"
        for annotation in ("Point", "list[Point] | None", model):
            found = self.check("typed=True", f"key: {annotation}")
            self.assertRegex(found, r"E053.*sample.*'key' receives a dict.*\n.*pydantic=True")
            self.assertEqual(self.check("pydantic=True", f"key: {annotation}"), "")

    def test_union_that_allows_a_dictionary_is_no_error(self):
        for annotation in ("Point | dict", "Point | dict[str, int] | None"):
            self.assertEqual(self.check("typed=True", f"key: {annotation}"), "")

    def test_annotation_that_pydantic_cannot_use_is_an_error(self):
        found = self.check("pydantic=True", "key: type(open)")
        self.assertRegex(found, "E050.*sample has pydantic=True.*parameter 'key'")

    @tag("lengthy")
    def test_different_counts_for_one_key_are_reported(self):
        for rate in ("6, per=60", "5, per=1"):
            found = self.check(f"rate=Rate({rate}, key='api:{{id}}')", "id")
            self.assertRegex(found, "E055.*'api:.*5 per 60 s in checked.tasks.search.*tasks.sample")
        gates = {"limit": Limit(2, key="erp")}
        with self.settings(NOBROKER={"QUEUES": {"mail": {"GATES": gates}}}):
            self.assertRegex(self.check("limit=Limit(1, key='erp')"), "2 in queue mail, 1 in")

    @tag("lengthy")
    def test_key_that_shows_a_masked_argument_is_an_error(self):
        for gate in ("limit=Limit(1, 'cart:{session_key}')", "ordered='{cart[session_key]}'"):
            found = self.check(gate, "session_key, cart")
            self.assertRegex(found, "E059.*tasks.sample shows the masked argument .*session_key")
        with self.settings(NOBROKER={"GATES": {"ordered": "{session_key}"}}):
            self.assertRegex(self.check(""), "E059.*the GATES setting")

    def test_key_is_an_error_exactly_if_it_shows_what_the_payload_hides(self):
        value, leaks = "k7m2x9q4w8z1c5v3b6n0", set()
        names = ("shop", "cart_key", "password", "api_key", "otp", "session_key", "signing_key")
        for words, name, start in product(({}, {"SECRET_KEYS": ["iban"]}), names, ("c:", "token=")):
            with self.subTest(words=words, name=name, start=start), self.settings(NOBROKER=words):
                key = f"{start}{{{name}}}"
                keys = Keys({"task": "", "queue": "default"})
                gate = keys.gate("ordered", key, json.dumps({name: value}))
                is_masked = bool(secrets_in({name: value}, conf.current().secret_keys))
                leaks.add(is_leak := is_masked and value in shown(gate))
                self.assertEqual(any(check_shown_keys({"a task": Gates(ordered=key)})), is_leak)
        self.assertEqual(leaks, {False, True})

    @tag("lengthy")
    def test_same_count_or_another_key_is_no_conflict(self):
        for gate in (
            "rate=Rate(5, 60.0, 'api:{id}')",
            "limit=Limit(1, 'api:{id}')",
            "rate=Rate(1)",
        ):
            self.assertEqual(self.check(gate, "id"), "")

    def test_keys_that_are_only_placeholders_conflict_only_by_name(self):
        gates = {"limit": Limit(2, key="{host}")}
        with self.settings(NOBROKER={"QUEUES": {"mail": {"GATES": gates}}}):
            self.assertEqual(self.check("limit=Limit(1, key='{email}')", "email"), "")
            self.assertIn("E055", self.check("limit=Limit(1, key='{host}')", "host"))

    @tag("lengthy")
    def test_own_limit_beside_another_of_the_queue_needs_own_gates(self):
        # The check also sees the tasks that other tests have imported, so the key is unique.
        gates = {"limit": Limit(2, key="own-gates")}
        with self.settings(NOBROKER={"GATES": gates}):
            self.assertRegex(self.check("limit=Limit(1)"), "E070.*tasks.sample.*OWN_GATES")
            for option in ("limit=False", "limit=Limit(2, key='own-gates')", "rate=Rate(1)"):
                self.assertNotIn("checked.tasks.sample has", self.check(option))
        with self.settings(NOBROKER={"GATES": gates, "OWN_GATES": "add"}):
            self.assertEqual(self.check("limit=Limit(1)"), "")

    @tag("lengthy")
    def test_unique_task_in_an_ordered_queue_must_opt_out(self):
        with self.settings(NOBROKER={"GATES": {"ordered": "order:{ledger}"}}):
            self.assertRegex(self.check("unique=Unique()", "ledger"), "E071.*tasks.sample")
            self.assertNotIn("E071", self.check("unique=Unique(), ordered=False", "ledger"))
            self.assertNotIn("E071", self.check("unique=Unique()", "other"))
            self.assertNotIn("E071", self.check("unique=Unique()", "**options"))

    @tag("lengthy")
    def test_key_of_a_queue_that_fits_none_of_its_tasks_is_reported(self):
        backends = {"default": {"BACKEND": settings.TASKS["default"]["BACKEND"], "QUEUES": []}}
        for key, count in (("{warehouse}", 0), ("{wearhouse}", 1)):
            queues = {"stock": {"GATES": {"ordered": key}}}
            with self.settings(NOBROKER={"QUEUES": queues}, TASKS=backends):
                module = ModuleType("stock")
                module.count = count_stock.using(queue_name="stock")
                with mock.patch.dict(sys.modules, stock=module):
                    found = [one for one in run_checks() if one.id == "nobroker.W070"]
            self.assertEqual([key in one.msg for one in found], [True] * count)

    @tag("lengthy")
    def test_more_waits_than_the_queues_attempts_are_reported(self):
        self.assertRegex(self.check("backoff=[60] * 21"), "W012.*Set max_attempts to 22")
        self.assertEqual(self.check("backoff=[60] * 20"), "")
        self.assertEqual(self.check("backoff=[60] * 21, max_attempts=22"), "")

    @tag("lengthy")
    def test_unusable_hook_is_reported(self):
        self.assertRegex(self.check("on_dead=takes_two"), "E051.*'error'")
        self.assertRegex(self.check("on_dead=print"), "E052.*Decorate the function with @task")
        self.assertIn("W050", self.check("on_dead='checked.tasks.takes_one'"))

    def test_hook_that_wraps_another_task_is_only_a_warning(self):
        found = self.check("on_dead=task(transaction.atomic(takes_one.func))")
        self.assertRegex(found, "W052.*without the wrapper")
        self.assertNotIn("E051", found)


@tag("any-database")
@skipIf(django.VERSION >= (6, 0), "Only Django 5.2 needs the backport.")
class WithoutBackportTests(TransactionTestCase):
    def run_with(self, backport):
        abandoned, waiting = (Job.objects.get(pk=add.enqueue(n).id) for n in (1, 2))
        alter(abandoned, state="leased", attempts=21, lease_expires_at=Ahead(-60))
        seen_expired(abandoned, seconds=31)
        job = Queue().enqueue({})
        output = finish(spawn("-c", WITHOUT_BACKPORT.format(backport)))
        self.assertIn("nobroker.E023 True", output)
        self.assertIn("nobroker.E031 True", output)
        self.assertRegex(output, r"refused: .*pip install 'django-tasks>=0\.12'")
        self.assertNotIn("Traceback", output)
        self.assertEqual(states(abandoned, waiting, job), ["dead", "ready", "done"])

    def test_package_works_without_the_backport(self):
        self.run_with("None")

    @tag("exhaustive")
    def test_package_works_with_a_too_old_backport(self):
        self.run_with("types.SimpleNamespace(__version__='0.7.0')")
