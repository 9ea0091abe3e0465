"""Runs the manual's recipes as printed, in a project in the test's scene: `recipes NAME`.

Each job runs until the test lets it finish.
"""

import asyncio
import os
import re
import shutil
import sys

import django

from tests.docs.pages import DOCS, page

from . import scene

HOSTING = page("docs/how-to/hosting.md")
PROJECT = {
    "manage.py": """import os
from django.core.management import execute_from_command_line
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.missing_development_settings")
execute_from_command_line()""",
    "mysite/settings.py": "from tests.concurrency.programs.settings import *",
    "mysite/wsgi.py": """import os
from django.core.wsgi import get_wsgi_application
from tests.concurrency.programs.scene import mark
application = get_wsgi_application()
mark("site", f"{os.getpid()} {os.getppid()}")""",
}


def work(*args):
    scene.mark("started", f"{os.getpid()} {os.getppid()}")
    scene.wait("go")


def container_variables(directory, address):
    """Return the environment in which the start script finds its programs and its socket."""
    return {
        "PATH": os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]]),
        "GUNICORN_CMD_ARGS": f"--bind={address}",
        # gunicorn keeps its control socket in one of these directories.
        **dict.fromkeys(("HOME", "XDG_RUNTIME_DIR"), str(directory)),
    }


def enter_project():
    os.chdir(scene.path(""))
    scene.path("mysite").mkdir(exist_ok=True)
    for name, text in PROJECT.items():
        scene.path(name).write_text(text)


def container():
    enter_project()
    scene.path("start.sh").write_text(HOSTING.of("bash")[0].text)
    env = os.environ | container_variables(scene.path(""), "127.0.0.1:0")
    del env["DJANGO_SETTINGS_MODULE"], env["PYTHONWARNINGS"]
    os.execvpe("bash", ["bash", "start.sh"], env)


def hourly():
    enter_project()
    command = re.search("`(nobroker_work .*?)`", HOSTING.section("Start the worker from cron"))[1]
    os.execv(sys.executable, [sys.executable, "manage.py", *command.split()])


def consumer():
    django.setup()
    exec((DOCS / "how-to/workers/consumer.py").read_text("utf-8"), names := {})
    asyncio.run(names["consume"](lambda payload: asyncio.to_thread(work)))


def http_worker(port):
    url = f"http://127.0.0.1:{port}/jobs"
    os.environ.update(JOBS_URL=url, JOBS_TOKEN="all", no_proxy="127.0.0.1")
    shutil.copy = work
    [block] = [one for one in page("docs/how-to/other-programs.md").blocks if one.file == "worker"]
    exec(block.text, {"__name__": "__main__"})


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
