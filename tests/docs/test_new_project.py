"""The quickstart, the guides and the tutorial, pasted into a project made by `startproject`."""

import doctest
import re
import sqlite3
import tempfile
from collections import Counter
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path
from unittest import skipUnless

from django.core.management import call_command
from django.test import SimpleTestCase, tag

from tests.support.processes import alone, environment, finish, spawn

from .pages import PROGRAMS, TUTORIAL, listed, page, pages
from .play import ALTERNATIVE, FLAGS, PROJECT, PYTEST, SHOWN_ONLY

PRINT_MAIL = """
if "MAILERS" not in globals():
    EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
"""
SIGN_UP = """
from django.test import RequestFactory
from mysite.views import sign_up

sign_up(RequestFactory().post("/", {"name": "ann", "email": "ann@example.org"}))
"""
SECOND_DATABASE = """
DATABASES["other"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": "other.sqlite3"}
TASKS["other"] = {**TASKS["default"], "OPTIONS": {"DATABASE": "other"}}
"""
TWO_DATABASES_TEST = """
from django.test import TestCase
from django_nobroker import Queue
from django_nobroker.testing import advance, run_due


class Tests(TestCase):
    databases = {"default", "other"}

    def test_advance(self):
        seen = []
        for alias in self.databases:
            Queue(using=alias).enqueue(alias, delay=3600)
            Queue(using=alias).enqueue(f"later in {alias}", delay=7200)
        advance(3600, using="other")
        run_due(handler=lambda job: seen.append(job.payload))
        self.assertEqual(seen, ["other"])
        advance(3600)
        run_due(handler=lambda job: seen.append(job.payload))
        self.assertEqual(seen, ["other", "default", "later in other"])
"""
FAILING_SCHEDULE = """
NOBROKER = {"PERIODIC": {"bad": {"task": "shop.tasks.send_invoice", "args": [-1], "every": 1}}}
"""
TYPE_EXAMPLES = f"""
import doctest, pathlib
from django.conf import settings
from django.test.utils import override_settings, setup_test_environment
from django.core import mail
from django_nobroker import Job

setup_test_environment()
override_settings(NOBROKER=settings.NOBROKER | dict(PERIODIC=dict())).enable()
for path in sorted(pathlib.Path().glob("*.pycon")):
    Job.objects.all().cancel()
    mail.outbox.clear()
    assert not doctest.testfile(str(path), module_relative=False, optionflags={FLAGS}).failed
    print("Typed", path.stem)
"""
# Enqueues a backup, and then dies in the middle of another.
BACK_UP = """
import glob, os
from django.db import connection
from shop.backups import back_up

back_up.enqueue("backups")
connection.connection.set_progress_handler(lambda: any(glob.glob("backups/*")) and os._exit(0), 1)
back_up.call("backups")
raise SystemExit("The backup wasn't interrupted.")
"""
POST_FORM = """
from django.test import Client

client = Client(SERVER_NAME="localhost")
assert b'name="first_name"' in client.get("/").content
form = %r
assert b"Thank you" in client.post("/", form).content
# A double click.
assert b"already exists" in client.post("/", form).content
"""


def guides():
    """Return the guides that continue the quickstart, in the order of the navigation."""
    # The bridge is for a project that has a Celery application.
    left_out = {*PROGRAMS, "docs/how-to/celery-bridge.md"}
    return [
        guide
        for guide in listed(page("docs/README.md"))
        if guide.name.startswith("docs/how-to/") and guide.name not in left_out
    ]


def additions():
    """Return the blocks of the guides that a reader adds to the quickstart's files."""
    return [
        block
        for guide in guides()
        for block in guide.of("python")
        if not {ALTERNATIVE, PROJECT, PYTEST, SHOWN_ONLY} & {*block.marks}
    ]


def keys(setting):
    """Return the path of every key in nested dictionaries."""
    if not isinstance(setting, dict):
        return set()
    return {(key, *rest) for key, value in setting.items() for rest in {(), *keys(value)}}


class PastingTests(SimpleTestCase):
    def test_no_snippet_removes_an_earlier_setting(self):
        settings = {"INSTALLED_APPS": [], "DATABASES": {"default": {}}, "NOBROKER": {}}
        for block in [*page("README.md").of("python"), *additions()]:
            if block.file == "mysite.settings":
                before = keys(settings["NOBROKER"])
                exec(block.text, settings)
                self.assertLessEqual(before, keys(settings["NOBROKER"]), block.text)
        self.assertIn("PERIODIC", settings["NOBROKER"])

    def test_no_snippet_replaces_an_earlier_function_or_the_urls(self):
        defined = Counter([("mysite.urls", "urlpatterns")])
        added = additions()
        for guide in guides():
            # A guide may replace its own definitions.
            defined.update(
                {
                    (block.file, function or name)
                    for block in guide.of("python")
                    if block in added
                    for function, name in re.findall(r"(?m)^def (\w+)|^(\w+) = ", block.text)
                    if name != "logger"
                }
            )
        self.assertEqual([name for name, times in defined.items() if times > 1], [])

    def test_every_backend_allows_any_queue(self):
        for one in pages():
            for options in re.findall(r'"BACKEND": "django_nobroker[^}]+', one.text):
                self.assertIn('"QUEUES": []', options, one)

    def test_no_page_installs_the_package_by_name(self):
        for one in pages():
            self.assertNotRegex(one.text, r"pip install ['\"]?django-nobroker", one)


class ProjectTestCase(SimpleTestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        call_command("startproject", "mysite", self.root)

    def append(self, module, text):
        path = self.root / f"{module.replace('.', '/')}.py"
        path.parent.mkdir(exist_ok=True)
        if "." in module:
            (path.parent / "__init__.py").touch()
        with path.open("a", encoding="utf-8") as file:
            file.write(text)

    def python(self, *args):
        env = environment() | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        del env["DJANGO_SETTINGS_MODULE"], env["PYTHONWARNINGS"]
        return finish(spawn(*args, env=env, cwd=self.root), timeout=120)

    def manage(self, *args):
        return self.python("manage.py", *args)


@alone
@tag("any-database")
class TutorialTests(ProjectTestCase):
    def test_tutorial_from_start_to_finish(self):
        tutorial = page(TUTORIAL)
        settings, task, view, urls, fixed_task, test = tutorial.of("python")
        self.manage("startapp", "accounts")
        for block in (settings, task, view, urls, test):
            self.append(block.file, block.text)
        (self.root / "accounts/templates").mkdir()
        (self.root / "accounts/templates/sign_up.html").write_text(tutorial.of("html")[0].text)
        self.manage("migrate")

        self.sign_up(username="ann", email="ann@example.org", first_name="Ann")
        self.assert_shown("nobroker stats", self.manage("nobroker", "stats"))
        self.assert_shown("nobroker_work", self.manage("nobroker_work", "--burst"))

        self.sign_up(username="bob", email="bob@example.org")
        self.assert_shown("attempt 1", self.manage("nobroker_work", "--max-jobs", 3))

        (self.root / "accounts/tasks.py").write_text(fixed_task.text)
        self.manage("nobroker", "dlq", "--requeue", "--yes")
        self.assertIn("Hello bob!", self.manage("nobroker_work", "--burst"))
        self.assert_shown("manage.py test", self.manage("test"))

    def sign_up(self, **form):
        self.manage("shell", "-c", POST_FORM % form)

    def assert_shown(self, words, output):
        """Assert that the output has the lines of the tutorial's block with these words."""
        [block] = [one for one in page(TUTORIAL).of("console", "text") if words in one.text]
        lines = [line for line in block.text.splitlines() if not line.startswith("$")]
        expected = "...".join(["", *lines, ""])
        self.assertTrue(doctest.OutputChecker().check_output(expected, output, FLAGS), output)


@alone
@tag("any-database")
class NewProjectTests(ProjectTestCase):
    def setUp(self):
        super().setUp()
        for block in page("README.md").of("python"):
            self.append(block.file, block.text)

    def paste(self, blocks):
        self.append("mysite.settings", f"{PRINT_MAIL}INSTALLED_APPS += ['shop']\n")
        for block in blocks:
            self.append(block.file, block.text)
        self.manage("migrate")

    def query(self, path, sql):
        with closing(sqlite3.connect(self.root / path)) as database:
            return database.execute(sql).fetchall()

    def test_all_guides_work_in_one_project(self):
        self.paste(additions())
        self.assertIn("no issues", self.manage("check", "--database", "default"))
        imports = "".join(f"import {block.file}\n" for block in additions())
        self.manage("shell", "-c", imports + SIGN_UP)
        for guide in guides():
            examples = "\n".join(block.text for block in guide.of("pycon"))
            (self.root / f"{guide.path.stem}.pycon").write_text(examples)
        output = self.manage("nobroker_work", "--burst")
        self.assertIn("To: ann@example.org", output)
        self.assertIn("nightly-report", self.manage("nobroker", "schedules"))
        self.assertIn("Typed retries", self.manage("shell", "-c", TYPE_EXAMPLES))

    def test_production_settings_run_their_schedule(self):
        self.paste(page("docs/how-to/deploy.md").of("python"))
        self.manage("nobroker_work", "--burst")
        self.manage("nobroker", "schedules", "--run", "clear-sessions")
        self.manage("nobroker_work", "--burst")
        states = self.query("db.sqlite3", "SELECT DISTINCT state FROM nobroker_job")
        self.assertEqual(states, [("done",)])

    def test_backup_after_a_kill_leaves_only_a_complete_copy(self):
        self.paste(page("docs/how-to/sqlite.md").of("python"))
        self.manage("shell", "-c", SIGN_UP + BACK_UP)
        self.assertEqual([*self.root.glob("backups/*.sqlite3")], [])
        self.assertNotIn("WARNING", self.manage("nobroker_work", "--burst"))
        [backup] = (self.root / "backups").iterdir()
        self.assertEqual(backup.suffix, ".sqlite3")
        self.assertEqual(self.query(backup, "PRAGMA integrity_check"), [("ok",)])
        self.assertEqual(self.query(backup, "SELECT username FROM auth_user"), [("ann",)])

    @tag("lengthy")
    def test_quickstart_sends_the_welcome_mail(self):
        self.append("mysite.settings", page("docs/how-to/sqlite.md").of("python")[0].text)
        self.append("mysite.settings", PRINT_MAIL)
        self.python("manage.py", "migrate")
        self.python("manage.py", "shell", "-c", SIGN_UP)
        output = self.python("manage.py", "nobroker_work", "--burst")
        self.assertIn("To: ann@example.org", output)
        self.assertNotIn("WARNING", output)

    def test_advance_covers_each_job_database(self):
        self.append("mysite.settings", SECOND_DATABASE)
        self.append("shop.tests", TWO_DATABASES_TEST)
        self.assertIn("Found 1 test", self.manage("test"))

    @skipUnless(find_spec("pytest_django"), "needs pytest-django")
    def test_guide_passes_under_pytest(self):
        guide = page("docs/how-to/test.md")
        self.append("mysite.settings", FAILING_SCHEDULE)
        self.append("shop.__init__", "")
        for block in guide.of("python"):
            if ALTERNATIVE not in block.marks:
                self.append(block.file, block.text)
        (self.root / "pytest.ini").write_text(guide.of("ini")[0].text)
        self.assertIn("6 passed", self.python("-m", "pytest", "-p", "pytest_django.plugin"))
