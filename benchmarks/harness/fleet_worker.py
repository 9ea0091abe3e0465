"""Runs the worker of any queue, and counts the statements that it sends through psycopg.

python -m benchmarks.harness.fleet_worker FILE MODULE [arguments]
"""

import runpy
import sys
from functools import wraps

import psycopg

from .marks import Marks


def count(cursor, sent):
    """Make a class of cursors note each statement."""
    execute = cursor.execute

    @wraps(execute)
    def counted(*args, **kwargs):
        sent.count()
        return execute(*args, **kwargs)

    cursor.execute = counted


def main():
    """Run the module as `python -m` would."""
    _, file, module, *arguments = sys.argv
    sent = Marks(file)
    count(psycopg.Cursor, sent)
    count(psycopg.AsyncCursor, sent)
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
