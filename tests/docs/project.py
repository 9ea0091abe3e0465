"""A project from `startproject` with a guide pasted into it, and real workers to run it."""

import json
import os
import secrets
import shutil
import signal
import subprocess
import tempfile
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from unittest import skipUnless

from django.core.management import call_command
from django.db import connection
from django.test import SimpleTestCase

from django_nobroker.worker.runtime import system
from tests.support import DEADLINE
from tests.support.processes import alone, environment, finish, spawn

from .pages import page
from .pasting import blocks_until, paste

MIGRATE = """
from django.core.management import call_command

call_command("makemigrations", *{apps!r}, interactive=False, verbosity=0)
call_command("migrate", verbosity=0)
call_command("check", fail_level="WARNING")
"""
BURST = """
from django.core.management import call_command

call_command("nobroker_work", "--burst")
"""
RECOVER = """
from django.core.management import call_command
from django_nobroker import Job
from django_nobroker.db.clock import Ahead

Job.objects.filter(state="leased").update(lease_expires_at=Ahead(-60))
call_command("nobroker", "recover")
"""
# Marks the line of a script's output that holds its `result`.
RESULT = "result of the script: "


@alone
@skipUnless(os.name == "posix", "needs signals")
class GuideTestCase(SimpleTestCase):
    """Each test has a folder, `root`, and an empty database on the server under test."""

    def setUp(self):
        super().setUp()
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.root = folder / "project"
        self.root.mkdir()
        call_command("startproject", "mysite", self.root)
        self._generated = {
            name: self._path(name).read_text("utf-8") for name in ("mysite.settings", "mysite.urls")
        }
        self._logs = []
        # Variables for the project's processes.
        self.env = environment() | {"no_proxy": "127.0.0.1"}
        del self.env["DJANGO_SETTINGS_MODULE"], self.env["PYTHONWARNINGS"]
        # The project's entry in DATABASES, and the test's own connection to that database.
        self.database = self._create_database()
        self.connection = connection.copy("project")
        self.connection.settings_dict.update(self.database)
        self.addCleanup(self.connection.close)

    def _create_database(self):
        keys = ("ENGINE", "HOST", "PORT", "USER", "PASSWORD", "OPTIONS")
        database = {key: connection.settings_dict[key] for key in keys}
        if connection.vendor == "sqlite":
            return database | {"NAME": str(self.root / "db.sqlite3")}
        name = f"guides_{secrets.token_hex(6)}"
        is_postgresql = connection.vendor == "postgresql"
        self.on_server(f"CREATE DATABASE {name} {'' if is_postgresql else 'CHARSET utf8mb4'}")
        force = "WITH (FORCE)" if is_postgresql else ""
        self.addCleanup(self.on_server, f"DROP DATABASE IF EXISTS {name} {force}")
        return database | {"NAME": name}

    def on_server(self, sql):
        """Run a statement outside the project's database."""
        with connection._nodb_cursor() as cursor:
            cursor.execute(sql)

    def start(self, guide, apps=("shop",), **options):
        """Paste a guide, make and apply the migrations, and run Django's checks."""
        self.paste(guide, apps, **options)
        self.shell(MIGRATE.format(apps=list(apps)))

    def paste(self, guide, apps=("shop",), *, until=None, files=None, settings="", changes=None):
        """Write the files as they are at the end of the section `until`, or of the guide.

        `files` maps modules to the reader's own code, which the guide adds to. `settings` is added
        last. `changes` replaces text in the guide's blocks, to shorten times or to name a mock.
        """
        blocks = blocks_until(page(f"docs/how-to/{guide}.md"), until)
        modules = paste(change(blocks, changes or {}))
        installation = page("docs/how-to/install.md").stages["Configure your project"]
        production = page("docs/how-to/deploy.md").stages["Production settings"]
        own = f"INSTALLED_APPS += {list(apps)!r}\n"
        # The tests' databases don't wait for the disk.
        own += "SILENCED_SYSTEM_CHECKS = ['nobroker.W004']\n"
        own += f"DATABASES = {{'default': {self.database!r}}}\n"
        layers = [
            {f"{app}.__init__": "" for app in apps},
            self._generated,
            paste(block for block in installation if block.language == "python"),
            {"mysite.settings": own},
            paste(block for block in production if block.language == "python"),
            files or {},
            modules,
            {"mysite.settings": settings},
        ]
        for name in {name for layer in layers for name in layer}:
            self.write(name, "\n".join(layer.get(name, "") for layer in layers))

    def _path(self, module):
        return self.root / f"{module.replace('.', '/')}.py"

    def write(self, module, source):
        path = self._path(module)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(source, "utf-8")
        # Python misses a change that keeps a file's size, within the same second.
        shutil.rmtree(path.parent / "__pycache__", ignore_errors=True)

    def manage(self, *args, code=0):
        """Run a command to its end, and return its output."""
        process = spawn("manage.py", *args, env=self.env, cwd=self.root)
        return finish(process, timeout=2 * DEADLINE, code=code)

    def shell(self, source):
        """Run a script in the project. Return its variable `result`, which must fit into JSON."""
        report = f"import json; print({RESULT!r} + json.dumps(globals().get('result')))"
        self.write("script", f"{source}\n{report}\n")
        output = self.manage("shell", "--no-imports", "-c", "import script")
        return json.loads(output.rpartition(RESULT)[2].split("\n")[0])

    def work(self, source):
        """Run a script that enqueues jobs, and then a worker until none is due."""
        self.shell(source + BURST)

    def recover(self):
        """Recover the jobs of killed workers, without waiting for their leases to expire."""
        self.shell(RECOVER)

    def worker(self, *args):
        """Start `nobroker_work`, and return its process. It is killed at the end of the test."""
        log = self.root.parent / f"worker-{len(self._logs)}.log"
        self._logs.append(log)
        with log.open("w") as output:
            options = {"env": self.env, "cwd": self.root, "stdout": output}
            process = spawn("manage.py", "nobroker_work", *args, **options, start_new_session=True)
        self.addCleanup(self.kill, process)
        return process

    def stop(self, worker):
        """Stop a worker as a deploy does, and wait for it."""
        worker.terminate()
        try:
            self.assertEqual(worker.wait(DEADLINE), 0, self.log)
        except subprocess.TimeoutExpired:
            self.fail(f"The worker didn't stop:\n{self.log}")

    def kill(self, worker):
        """Kill a worker, and the children of `--processes`, which have groups of their own."""
        if worker.poll() is None:
            for pid in (worker.pid, *system.children(worker.pid)):
                with suppress(ProcessLookupError):
                    os.killpg(pid, signal.SIGKILL)
            worker.wait()

    @property
    def log(self):
        """What the workers have printed."""
        return "".join(log.read_text("utf-8") for log in self._logs)

    def query(self, sql, params=None):
        """Run a statement in the project's database, and return its rows."""
        with self.connection.cursor() as cursor:
            cursor.execute(sql, params)
            return list(cursor.fetchall()) if cursor.description else []

    def states(self, where="1 = 1", params=()):
        """Return the number of jobs in each state, without those of deploy.md's schedule."""
        sql = f"SELECT state, count(*) FROM nobroker_job WHERE task NOT LIKE %s AND ({where})"
        return dict(self.query(f"{sql} GROUP BY state", ["%clear_sessions", *params]))

    def wait_for(self, condition, timeout=DEADLINE):
        """Return what the condition returns, once that is true."""
        until = time.monotonic() + timeout
        while not (value := condition()):
            if time.monotonic() > until:
                self.fail(f"Not true after {timeout} s. Jobs: {self.states()}\n{self.log[-6000:]}")
            time.sleep(0.05)
        return value


def change(blocks, changes):
    """Return the blocks with each text replaced. A text that none of them has is an error."""
    for old, new in changes.items():
        if not any(old in block.text for block in blocks):
            raise LookupError(f"The guide doesn't have {old!r}.")
        blocks = [replace(block, text=block.text.replace(old, new)) for block in blocks]
    return blocks
