"""Programs forked from one process that has imported Django, on which a start spends most.

Whatever else a program does is done in each: its settings, connections and threads are its own.
"""

import multiprocessing
import os
import runpy
import subprocess
import sys

CONTEXT = multiprocessing.get_context("forkserver")
CONTEXT.set_forkserver_preload([f"{__package__}.preloaded"])


class Forked:
    """A running `python -m MODULE ARGUMENTS`, with the methods of subprocess.Popen."""

    def __init__(self, *args, env, log):
        self._process = CONTEXT.Process(target=run, args=(list(map(str, args)), env, str(log)))
        self._process.start()
        self.pid = self._process.pid

    @property
    def returncode(self):
        return self._process.exitcode

    poll = returncode.fget

    def wait(self, timeout=None):
        self._process.join(timeout)
        if self.returncode is None:
            raise subprocess.TimeoutExpired("a forked program", timeout)
        return self.returncode

    def send_signal(self, number):
        if self.returncode is None:
            os.kill(self.pid, number)

    def kill(self):
        self._process.kill()


def run(args, env, log):
    """Become the program: its variables, its output and its settings instead of those here."""
    from django.conf import empty, settings
    from django.core.signals import setting_changed
    from django.db import connections

    os.environ.clear()
    os.environ.update(env)
    with open(log, "a") as output:
        os.dup2(output.fileno(), sys.stdout.fileno())
        os.dup2(output.fileno(), sys.stderr.fileno())
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(line_buffering=True)
    # All of this is made again when it is next asked for.
    for name in ("tests.settings", "tests.concurrency.programs.settings"):
        del sys.modules[name]
    settings._wrapped = empty
    vars(connections).clear()
    connections.__init__()
    setting_changed.send(None, setting="NOBROKER", value=None, enter=True)
    # What a supervisor starts its children with.
    sys.orig_argv = [sys.executable, *args]
    _, module, *sys.argv[1:] = args
    runpy.run_module(module, run_name="__main__", alter_sys=True)
