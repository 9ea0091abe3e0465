"""Runs a command under Django's autoreloader, and keeps going if the project fails to load.

Django survives an error in `django.setup()` only for runserver. Any other command's process exits
before the command is called, so the parent process has to wait for the correction.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from django.utils import autoreload

from .working import RELOAD


def run_with_reloader(work: Callable[[], None], on_failure: Callable[[], None]) -> None:
    """Call `work` in a child process, and in a new one whenever the code changes."""
    if os.environ.get(autoreload.DJANGO_AUTORELOAD_ENV) == "true":
        autoreload.run_with_reloader(work)
        return
    signal.signal(signal.SIGTERM, lambda *args: sys.exit(0))
    with suppress(KeyboardInterrupt):
        while True:
            # Before the start, because the correction may be saved while the child is failing.
            before = _modification_times()
            if (code := _run_child()) <= 0:
                sys.exit(code)
            if code != RELOAD:
                on_failure()
                while _modification_times() == before:
                    time.sleep(autoreload.StatReloader.SLEEP_TIME)


def _run_child() -> int:
    environment = os.environ | {autoreload.DJANGO_AUTORELOAD_ENV: "true", "PYTHONUNBUFFERED": "1"}
    command = autoreload.get_child_arguments()
    return subprocess.run(command, env=environment, close_fds=False, check=False).returncode


def _modification_times() -> dict[Path, float]:
    reloader = autoreload.StatReloader()
    # The error may be in a module that was added after this process had loaded the project.
    reloader.extra_files.update(_modules_in(sys.path[0] or os.curdir))
    return dict(reloader.snapshot_files())


def _modules_in(root: str) -> Iterator[Path]:
    """Yield the modules in a directory and its packages, but not in a virtual environment."""
    for directory, children, files in os.walk(root):
        children[:] = [
            one for one in children if os.path.exists(Path(directory, one, "__init__.py"))
        ]
        yield from (Path(directory, name) for name in files if name.endswith(".py"))
