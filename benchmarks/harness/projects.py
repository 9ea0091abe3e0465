"""A fresh project for a question about ourselves: its database, its queue, its workers.

The questions are put to django-nobroker with plain handlers. Django is set up once in a process
and for one database: each project has a process of its own, see `apart`.
"""

import contextlib
import json
import multiprocessing
import sys
import tempfile
from pathlib import Path

from benchmarks import contestants

from . import environment, servers
from .marks import Marks
from .processes import Workers

PURPOSES = ("look", "claim", "prune")


def ours(database=servers.POSTGRESQL):
    """Return our name among the contestants."""
    return f"{contestants.NOBROKER}@{database}"


def apart(function, *args):
    """Return what a function of a program's own top level returns in a new process.

    Raises RuntimeError if the process fails; it has then said why.
    """
    spawn = multiprocessing.get_context("spawn")
    here, there = spawn.Pipe()
    process = spawn.Process(target=_tell, args=(there, function, args))
    process.start()
    there.close()
    try:
        return here.recv()
    except EOFError:
        raise RuntimeError(f"{function.__name__}{args} failed; see above.") from None
    except BaseException:
        process.terminate()
        raise
    finally:
        process.join()


def _tell(there, function, args):
    environment.end_in_order()
    there.send(function(*args))


class Project:
    """One contestant in a database of its own, as long as a `with` block lasts."""

    def __init__(self, name=None, stamps=0):
        is_entry = isinstance(name, contestants.Entry)
        self._entry = name if is_entry else contestants.named(name or ours())
        self._stamps = stamps
        self._open = contextlib.ExitStack()

    def __enter__(self):
        with contextlib.ExitStack() as opened:
            self.directory = Path(opened.enter_context(tempfile.TemporaryDirectory()))
            self.name = opened.enter_context(servers.fresh(self._entry.database))
            self.noted = Marks.create(self.directory / "marks", self._stamps)
            self.contestant = self._entry.load(self.name)
            opened.callback(self.contestant.close)
            self.contestant.prepare()
            self._open = opened.pop_all()
        return self

    def __exit__(self, *exc_info):
        self._open.close()

    def counting(self, count=1, options=(), **settings):
        """Return so many workers that count their statements, to be used in a `with` block."""
        files = [self.directory / f"counted-{number}" for number in range(count)]
        return Counting(files, options, settings)

    def workers_up(self):
        """Return how many workers have shown that they are up."""
        from django_nobroker.models import WorkerProcess

        return WorkerProcess.objects.count()


class Counting(Workers):
    """Workers that, once their block has ended, have counted what they sent."""

    def __init__(self, files, options, settings):
        program = [sys.executable, "-m", "benchmarks.harness.counting_worker"]
        variables = {"BENCHMARK_NOBROKER": json.dumps(settings)} if settings else {}
        super().__init__([[*program, file, "-v", "0", *options] for file in files], **variables)
        self._files = files
        self.counted = {}

    def __exit__(self, *exc_info):
        super().__exit__(*exc_info)
        told = [json.loads(file.read_text()) for file in self._files if file.exists()]
        self.counted = {
            purpose: Counted.total([Counted(*one[purpose]) for one in told]) for purpose in PURPOSES
        }


class Counted:
    """Statements of one purpose: how many, how many found nothing, their rows, the most of one."""

    def __init__(self, statements, empty, rows, most):
        self.statements = statements
        self.empty = empty
        self.rows = rows
        self.most = most

    @classmethod
    def total(cls, parts):
        """Return the sum of what several workers have counted."""
        return cls(
            sum(part.statements for part in parts),
            sum(part.empty for part in parts),
            sum(part.rows for part in parts),
            max((part.most for part in parts), default=0),
        )
