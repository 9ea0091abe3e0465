"""Registers scenarios, each for a row of the compatibility table, and runs them."""

import json
import subprocess
import sys

from .scene import NOTES, wait_for

# For each name, the function, the start of its row's first cell, and the results if they differ.
SCENARIOS = {}


def scenario(row, name=None, **differences):
    def register(function):
        SCENARIOS[name or function.__name__] = function, row, differences
        return function

    return register


def outcome(result):
    wait_for(result.ready)
    value = result.result
    return [result.state, type(value).__name__ if isinstance(value, BaseException) else value]


def run(*command):
    """Start a worker with the command, run the scenarios, and write the file "results"."""
    results = {}
    with subprocess.Popen([sys.executable, *command]) as worker:
        try:
            for name, (function, _, _) in SCENARIOS.items():
                print("Scenario:", name, flush=True)  # noqa: T201
                results[name] = function()
        finally:
            worker.terminate()
    (NOTES / "results").write_text(json.dumps(results))
