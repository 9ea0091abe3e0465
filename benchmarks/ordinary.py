"""Measure the CPU time that ordinary traffic costs: one-slot workers, and jobs of 150 ms.

python3 -m benchmarks.ordinary
python3 -m benchmarks.ordinary --database mysql --previous ../previous
python3 -m benchmarks.ordinary --limits --workers 10

All queues run side by side, with their default settings. It needs Linux, and PostgreSQL or MariaDB
on the same machine.
"""

import json
import os
import random
import sys
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace
from itertools import product
from multiprocessing import get_context
from pathlib import Path

from . import contestants
from .harness import environment, machine, measuring, projects, rounds, servers
from .harness.marks import Marks
from .harness.processes import ROOT, Workers, nanoseconds_of

OURS, PREVIOUS = "django-nobroker", "django-nobroker, previous"
# A command without a number of processes is started once for each worker.
COMMANDS = {
    OURS: "django nobroker_work --processes={} --preload -v0",
    "potatoq": "django potatoq worker --concurrency={} --loglevel=ERROR",
    "procrastinate": "procrastinate --log-level=error"
    " --app=benchmarks.contestants.procrastinate.app worker",
    "django-ox": "django ox_worker --processes={} --concurrency=1 -v0",
    "django-tasks-db": "django db_worker --no-reload -v0",
}
WITH_LIMITS = (OURS, "procrastinate")
UNSUPPORTED = {
    servers.POSTGRESQL: (),
    servers.MYSQL: ("potatoq", "procrastinate"),
    servers.SQLITE: ("procrastinate",),
}
# The IDs of the server's processes or threads that serve a database.
SESSIONS = {
    servers.POSTGRESQL: "SELECT string_agg(pid::text, ',') FROM pg_stat_activity"
    " WHERE datname = '{}' AND backend_type = 'client backend'",
    servers.MYSQL: "SELECT GROUP_CONCAT(tid) FROM information_schema.processlist WHERE db = '{}'",
}
SCENES = IDLE, TRICKLE, BACKLOG = "Idle (ms/s)", "5 jobs/s (ms/job)", "Backlog (ms/job)"
# The other queues make one attempt by default.
ONE_ATTEMPT = {OURS: "BENCHMARK_NOBROKER", "django-ox": "BENCHMARK_TASK_OPTIONS"}
RATE = 5
WARM_UP_JOBS = 100
# The jobs in a backlog for each worker and second: more than it can run.
BACKLOG_RATE = 25
# Seconds until workers that were busy poll at their idle rate.
SETTLING = 12


def main():
    """Print the milliseconds of CPU time of the server and of the workers, for each queue."""
    options = parse()
    environment.enter(options)
    names = [name for name in COMMANDS if name not in UNSUPPORTED[options.database]]
    if options.limits:
        names = [name for name in names if name in WITH_LIMITS]
    if options.previous:
        names.insert(1, PREVIOUS)
    scenes = [TRICKLE] if options.limits else SCENES
    report = machine.describe([options.database], set(names) - {PREVIOUS})
    report |= {"workers": options.workers, "scenes": scenes}
    report["queues"] = side_by_side(names, scenes, options)
    print(table(report))
    if options.json:
        options.json.write_text(json.dumps(report, indent=1) + "\n")


def table(report):
    """Return the results as a table."""
    scenes = report["scenes"]
    parts = ["Workers"] if servers.SQLITE in report["servers"] else ["Server", "Workers"]
    columns = [*scenes, "Latency (ms)", "Memory (MiB)"]
    lines = [
        f"| Queue | CPU time of | {' | '.join(columns)} |",
        "|---|---|" + "---:|" * len(columns),
    ]
    for name, found in report["queues"].items():
        for index, part in enumerate(parts):
            times = [rounds.Figure.of(one[index] for one in found[scene]) for scene in scenes]
            rest = [rounds.Figure.of(found["p50"]), round(found["memory"])]
            cells = ["", part, *times, "", ""] if index else [name, part, *times, *rest]
            lines.append(f"| {' | '.join(map(str, cells))} |")
    return "\n".join(lines)


def parse():
    """Read the command line."""
    parser = environment.parser(__doc__)
    parser.add_argument("--database", choices=UNSUPPORTED, default=servers.POSTGRESQL)
    parser.add_argument("--previous", type=Path, help="a checkout of a release to compare with")
    parser.add_argument("--seconds", type=int, choices=(10, 20, 30, 60), default=10)
    parser.add_argument("--rounds", type=environment.positive, default=3, help="of each scene")
    parser.add_argument("--workers", type=environment.positive, default=4)
    parser.add_argument("--limits", action="store_true", help="give each job a key of its own")
    parser.add_argument("--one-attempt", action="store_true", help="allow no retries")
    parser.add_argument("--json", type=Path, metavar="FILE", help="where to keep the results")
    return parser.parse_args()


def side_by_side(names, scenes, options):
    """Return the results of each queue. All of them begin a scene at the same moment."""
    barrier = get_context("spawn").Barrier(len(names))

    def run(name):
        try:
            return name, projects.apart(measure, name, scenes, options, barrier)
        except BaseException:
            barrier.abort()
            raise

    with ThreadPoolExecutor(len(names)) as pool:
        return dict(pool.map(run, names))


def measure(name, scenes, options, barrier):
    """Run the scenes on one queue, in a database of its own."""
    queue = OURS if name == PREVIOUS else name
    os.environ["BENCHMARK_UNTUNED"] = "1"
    if options.one_attempt and queue in ONE_ATTEMPT:
        os.environ[ONE_ATTEMPT[queue]] = '{"MAX_ATTEMPTS": 1}'
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        database = stack.enter_context(servers.fresh(options.database))
        marks = Marks.create(folder / "marks", RATE * options.seconds * options.rounds + 1)
        entry = contestants.named(f"{queue}{'-tasks' if queue == OURS else ''}@postgresql")
        contestant = replace(entry, database=options.database).load(database)
        contestant.prepare()
        stack.callback(contestant.close)
        # potatoq creates its tables at its first call, which on SQLite can't be in a transaction.
        contestant.enqueue(1)
        contestant.enqueue_slow([0] * WARM_UP_JOBS)
        if name == PREVIOUS:
            (folder / "django_nobroker").symlink_to(options.previous.resolve() / "django_nobroker")
        command = [sys.executable, "-P", "-m", *COMMANDS[queue].format(options.workers).split()]
        commands = [command] * (1 if "{}" in COMMANDS[queue] else options.workers)
        workers = Workers(commands, PYTHONPATH=f"{folder}:{ROOT}")
        meter = Meter(options.database, database, workers)
        stack.enter_context(workers)
        workers.until(lambda: marks.total >= WARM_UP_JOBS, measuring.PATIENCE, every=0.1)
        found = defaultdict(list)
        time.sleep(SETTLING)
        for scene, number in product(scenes, range(options.rounds)):
            if (scene, number) == (BACKLOG, 0):
                fill_backlog(contestant, database, options)
            barrier.wait()
            before, done = meter.read(), marks.total
            if scene == TRICKLE:
                enqueue = contestant.enqueue_limited if options.limits else contestant.enqueue_slow
                found["p50"].append(trickle(enqueue, marks, options.seconds, name, number)["p50"])
            else:
                time.sleep(options.seconds)
            after, each = meter.read(), options.seconds if scene == IDLE else marks.total - done
            found[scene].append([(b - a) / each for a, b in zip(before, after, strict=True)])
            barrier.wait()
        return found | {"memory": workers.proportional()}


def fill_backlog(contestant, database, options):
    """Enqueue in parts, because one long transaction would lock the workers out of SQLite."""
    for _ in range(BACKLOG_RATE * options.workers * options.seconds * options.rounds // 100):
        contestant.enqueue_slow([0] * 100)
        time.sleep(0.1)
    servers.analyze(options.database, database)


def trickle(enqueue, marks, seconds, name, round_number):
    """Enqueue jobs at random moments; return the times from each call to the job's start."""
    generator = random.Random(f"{name} {round_number}")
    began, sent = time.monotonic(), {}
    moments = sorted(generator.uniform(0, seconds) for _ in range(RATE * seconds))
    for number, moment in enumerate(moments, 1 + round_number * len(moments)):
        time.sleep(max(0, began + moment - time.monotonic()))
        sent[number] = time.monotonic()
        enqueue([number])
    time.sleep(max(0, began + seconds - time.monotonic()))
    return measuring.spread([marks.stamped(n) - at for n, at in sent.items() if marks.stamped(n)])


class Meter:
    """Reads CPU times. Create it before the workers start, so that enqueueing isn't counted."""

    def __init__(self, kind, database, workers):
        self._kind, self._database, self._workers = kind, database, workers
        self._producers = self._sessions()
        self._nanoseconds = {}

    def read(self):
        """Return the milliseconds used so far by the server, if there is one, and the workers."""
        for pid in self._sessions() - self._producers:
            # A session may just have ended.
            with suppress(FileNotFoundError):
                self._nanoseconds[pid] = nanoseconds_of(pid)
        server = [sum(self._nanoseconds.values()) / 1e6] if self._kind in SESSIONS else []
        return [*server, 1000 * self._workers.cpu_seconds()]

    def _sessions(self):
        if self._kind not in SESSIONS:
            return set()
        return set(servers.ask(self._kind, SESSIONS[self._kind].format(self._database)).split(","))


if __name__ == "__main__":
    main()
