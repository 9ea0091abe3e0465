"""Our worker imports the same parts of a project as Celery's own worker does."""

import json
import os
import tempfile
from pathlib import Path

from django.test import TransactionTestCase, tag

from tests.ordinary.matrix import KINDS, PLAIN
from tests.support.processes import alone, environment, finish, spawn

# Each of these modules has a task and a receiver, and only one place imports it.
HIDDEN_MODULE = """
from celery import shared_task
from mysite.signals import asked

asked.connect(lambda **kwargs: __name__, weak=False)

@shared_task
def hidden(): pass
"""
FILES = {
    "__init__": "from .celery import app",
    "settings": """
import os
import warnings
from tests.settings import DATABASES, SECRET_KEY

# The suite makes warnings errors, and Celery warns if it runs as root.
warnings.resetwarnings()
INSTALLED_APPS = [
    *(f"django.contrib.{app}" for app in ("admin", "auth", "contenttypes", "messages")),
    "django_nobroker",
    "mysite",
]
ROOT_URLCONF = "mysite.urls"
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates"}]
AUTHENTICATION_BACKENDS = ["mysite.by_setting.Backend"]
CELERY_BROKER_URL = os.environ["BROKER"]
if CELERY_BROKER_URL == "nobroker://":
    NOBROKER = {"CELERY_APP": "mysite.celery.app"}
""",
    "celery": """
import json
import os
import sys
from celery import Celery, signals
from .signals import asked

app = Celery("mysite")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()

def describe():
    found = {
        "modules": sorted(name for name in sys.modules if name.startswith("mysite.")),
        "receivers": sorted(answer for _, answer in asked.send(None)),
        "tasks": sorted(name for name in app.tasks if name.startswith("mysite.")),
    }
    print(f"FOUND {json.dumps(found)}", file=sys.__stdout__, flush=True)

@signals.worker_ready.connect
def describe_and_stop(**kwargs):
    if os.environ["BROKER"] != "nobroker://":
        describe()
        os._exit(0)
""",
    "signals": "from django.dispatch import Signal\nasked = Signal()",
    "tasks": "from .celery import app, describe\nlook = app.task(name='look')(describe)",
    "models": """
from django.core import checks

@checks.register
def check_feeds(**kwargs):
    from . import by_check
    return [checks.Error("Only manage.py check shows this.")]
""",
    "admin": "from . import by_admin",
    "urls": "from . import by_urlconf\nurlpatterns = []",
    "templatetags/__init__": "",
    "templatetags/feeds": "from .. import by_template_tag",
    "by_admin": HIDDEN_MODULE,
    "by_check": HIDDEN_MODULE,
    "by_setting": f"{HIDDEN_MODULE}\nclass Backend: pass",
    "by_template_tag": HIDDEN_MODULE,
    "by_urlconf": HIDDEN_MODULE,
}
HIDDEN = sorted(f"mysite.{name}" for name in FILES if name.startswith("by_"))
PUBLISH = """
import sys
import django

django.setup()
from mysite.tasks import look

look.delay()
assert "mysite.urls" not in sys.modules
assert "mysite.templatetags.feeds" not in sys.modules
"""


@alone
@tag("any-database")
class ImportTests(TransactionTestCase):
    def setUp(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.app = Path(folder, "mysite")
        (self.app / "templatetags").mkdir(parents=True)
        for name, text in FILES.items():
            (self.app / f"{name}.py").write_text(text)
        self.env = environment() | {"DJANGO_SETTINGS_MODULE": "mysite.settings"}
        self.env["PYTHONPATH"] += os.pathsep + folder
        del self.env["PYTHONWARNINGS"]

    def python(self, *args, broker="nobroker://"):
        return finish(spawn(*args, env=self.env | {"BROKER": broker}))

    def run_ours(self, kind=PLAIN):
        """Publish a task that describes its process, and return the output of the worker."""
        self.python("-c", PUBLISH)
        return self.python("-m", "django", "nobroker_work", "--burst", *kind.options)

    def run_celerys(self):
        return self.python("-m", "celery", "-A", "mysite", "worker", "-Psolo", broker="memory://")

    def found_in(self, output):
        self.assertIn("FOUND ", output)
        return json.loads(output.partition("FOUND ")[2].splitlines()[0])

    def test_every_kind_of_worker_has_the_modules_tasks_and_receivers_of_celerys(self):
        expected = self.found_in(self.run_celerys())
        self.assertEqual(expected["receivers"], HIDDEN)
        self.assertEqual(expected["tasks"], [f"{module}.hidden" for module in HIDDEN])
        for kind in KINDS if hasattr(os, "fork") else [PLAIN]:
            with self.subTest(options=kind.options):
                self.assertEqual(self.found_in(self.run_ours(kind)), expected)

    def test_celerys_variable_skips_the_checks(self):
        self.env["CELERY_SKIP_CHECKS"] = "1"
        self.assertNotIn("mysite.by_check", self.found_in(self.run_ours())["modules"])

    def test_check_that_raises_only_warns(self):
        (self.app / "by_check.py").write_text("import missing_library")
        output = self.run_ours()
        self.assertRegex(output, "check mysite.models.check_feeds has failed.*missing_library")
        self.assertIn("mysite.by_setting", self.found_in(output)["receivers"])

    def test_broken_urlconf_warns_once_without_its_secret(self):
        (self.app / "by_urlconf.py").write_text("raise OSError('redis://u:hunter2hunter2@host')")
        output = self.run_ours()
        self.assertEqual(output.count("The URLconf"), 1)
        self.assertNotIn("hunter2", output)
        self.assertIn("mysite.by_template_tag", self.found_in(output)["receivers"])

    def test_lookup_while_the_apps_load_does_not_hide_the_tasks_of_the_urlconf(self):
        lookup = "from django_nobroker.celery.app import app_with_tasks\napp = app_with_tasks()"
        (self.app / "by_admin.py").write_text(lookup)
        known = "assert 'mysite.by_urlconf.hidden' in app.tasks"
        self.python("-c", f"import django\ndjango.setup()\n{lookup}\n{known}")

    def test_other_processes_know_the_tasks_behind_template_tags(self):
        name = "mysite.by_template_tag.hidden"
        self.python("-c", f"{PUBLISH}\nlook.app.send_task({name!r})")
        self.python("-m", "django", "nobroker_check")
