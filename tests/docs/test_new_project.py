"""The quickstart and the guide to testing, pasted into a project that `startproject` has made."""

import tempfile
from importlib.util import find_spec
from pathlib import Path
from unittest import skipUnless

from django.core.management import call_command
from django.test import SimpleTestCase, tag

from tests.support.processes import alone, environment, finish, spawn

from .pages import page

PRINT_MAIL = """
if "MAILERS" not in globals():
    EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
"""
SIGN_UP = """
from django.test import RequestFactory
from mysite.views import sign_up

sign_up(RequestFactory().post("/", {"name": "ann", "email": "ann@example.org"}))
"""
FAILING_SCHEDULE = """
NOBROKER = {"PERIODIC": {"bad": {"task": "shop.tasks.send_invoice", "args": [-1], "every": 1}}}
"""


@alone
@tag("any-database", "smoke")
class NewProjectTests(SimpleTestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        call_command("startproject", "mysite", self.root)
        for block in page("README.md").of("python"):
            self.append(block.file, block.text)

    def append(self, module, text):
        path = self.root / f"{module.replace('.', '/')}.py"
        path.parent.mkdir(exist_ok=True)
        with path.open("a", encoding="utf-8") as file:
            file.write(text)

    def python(self, *args):
        env = environment() | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        del env["DJANGO_SETTINGS_MODULE"], env["PYTHONWARNINGS"]
        return finish(spawn(*args, env=env, cwd=self.root), timeout=120)

    def test_quickstart_sends_the_welcome_mail(self):
        self.append("mysite.settings", page("docs/how-to/sqlite.md").of("python")[0].text)
        self.append("mysite.settings", PRINT_MAIL)
        self.python("manage.py", "migrate")
        self.python("manage.py", "shell", "-c", SIGN_UP)
        output = self.python("manage.py", "nobroker_work", "--burst")
        self.assertIn("To: ann@example.org", output)
        self.assertNotIn("WARNING", output)

    @skipUnless(find_spec("pytest_django"), "needs pytest-django")
    def test_guide_passes_under_pytest(self):
        guide = page("docs/how-to/test.md")
        self.append("mysite.settings", FAILING_SCHEDULE)
        self.append("shop.__init__", "")
        for block in guide.of("python"):
            # That block is the alternative with ImmediateBackend.
            if block.file != "mysite.settings":
                self.append(block.file, block.text)
        (self.root / "pytest.ini").write_text(guide.of("ini")[0].text)
        self.assertIn("4 passed", self.python("-m", "pytest", "-p", "pytest_django.plugin"))
