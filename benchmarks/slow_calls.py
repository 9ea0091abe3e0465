"""Run two waves of jobs that read a row, call a slow API and save it, beside a site's requests.

python3 -m benchmarks.slow_calls
python3 -m benchmarks.slow_calls --slots 5000 --only django-nobroker --rounds 1
python3 -m benchmarks.slow_calls --slots 10000 --processes 2 --only django-nobroker --rounds 1
"""

import json
import os
import resource
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from . import contestants, environment, machine, measuring, projects, rounds, servers
from .calling.api import PORT, SlowAPI
from .marks import Marks
from .processes import Workers

OURS = "django-nobroker"
UNSHARED = "django-nobroker, not shared"
BASE = "procrastinate"
# The class of each set-up in calling/queues.py.
SETUPS = {
    OURS: "Nobroker",
    UNSHARED: "UnsharedNobroker",
    BASE: "Procrastinate",
    "pgqueuer": "PgQueuer",
    "Celery": "Celery",
}
WAVES = 2
MAX_CONNECTIONS = "100"
# With more slots, a worker that doesn't share only takes longer to show the same.
MOST_UNSHARED = 200
# Seconds between two requests of the site, and between two readings of the workers' memory.
REQUEST_EVERY = 0.2
MEMORY_EVERY = 2.0
PROGRESS = """SELECT (SELECT count(*) FROM auth_user WHERE first_name <> ''), count(*) - 1
FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend'"""


def main():
    """Print what each queue needs for each number of slots."""
    options = parse()
    environment.enter(options)
    allowed = servers.ask(servers.POSTGRESQL, "SHOW max_connections")
    if allowed != MAX_CONNECTIONS:
        sys.exit(f"Set max_connections to its default, {MAX_CONNECTIONS}. It is {allowed}.")
    # Each call needs a socket in the worker, and another in the API.
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    packages = (OURS, BASE, "pgqueuer", "Celery", "aiohttp")
    report = machine.describe({servers.POSTGRESQL, servers.REDIS}, packages)
    report |= {"processes": options.processes, "slots": {}}
    for slots in options.slots or (200, 1000):
        names = options.only or [
            name for name in SETUPS if name != UNSHARED or slots <= MOST_UNSHARED
        ]
        arguments = slots, options.processes, options.wait or default_wait(slots)
        report["slots"][slots] = results = [
            {name: projects.apart(measure, name, *arguments) for name in rounds.order(names, turn)}
            for turn in range(options.rounds)
        ]
        print(f"{slots} slots\n\n{table(results)}\n", flush=True)
        if options.json:
            options.json.write_text(json.dumps(report, indent=1) + "\n")


def default_wait(slots):
    """Return seconds for a call that are enough to start all the others."""
    return max(5, slots // 100)


def table(results):
    """Return the rounds for one number of slots as a table."""
    lines = [
        "| Queue | In flight | Connections | Refused | Seconds | CPU (ms/job) | Memory (MiB) |",
        "|---|---:|---:|---:|---:|---:|---:|",
    ]
    for name in (name for name in SETUPS if name in results[0]):
        in_flight, connections, refused, seconds, cpu, memory = (
            rounds.Figure.of(result[name][key] for result in results)
            for key in ("in_flight", "connections", "refused", "seconds", "cpu", "memory")
        )
        cells = (
            name,
            f"{in_flight.median:,.0f}",
            connections.most,
            f"{refused.median:.0%}",
            seconds,
            cpu,
            f"{memory.median:.0f}",
        )
        lines.append(f"| {' | '.join(map(str, cells))} |")
    return "\n".join(lines)


def parse():
    """Read the command line."""
    parser = environment.parser(__doc__)
    positive = environment.positive
    parser.add_argument("--slots", action="append", type=positive, help="may be repeated")
    parser.add_argument("--only", action="append", choices=SETUPS, help="may be repeated")
    parser.add_argument("--wait", type=positive, help="seconds of a call; default: by the slots")
    parser.add_argument(
        "--processes", type=positive, default=1, help="that django-nobroker splits the slots among"
    )
    parser.add_argument("--rounds", type=positive, default=7)
    parser.add_argument("--json", type=Path, metavar="FILE", help="where to keep the results")
    return parser.parse_args()


def measure(name, slots, processes, wait):
    """Return the results of one set-up. Raise RuntimeError unless each job has called once."""
    jobs = WAVES * slots
    api = SlowAPI(wait)
    if name not in (OURS, UNSHARED):
        processes = 1
    with ExitStack() as stack:
        database = stack.enter_context(servers.fresh(servers.POSTGRESQL))
        if name == "Celery":
            stack.enter_context(servers.fresh(servers.REDIS))
        marks = Marks.create(Path(stack.enter_context(tempfile.TemporaryDirectory()), "marks"), 1)
        os.environ.update(
            contestants.named(projects.ours()).environment(database),
            DJANGO_SETTINGS_MODULE="benchmarks.handlers.settings",
        )
        os.environ[PORT] = str(stack.enter_context(api.serving()))
        prepare(name, jobs)
        servers.analyze(servers.POSTGRESQL, database)
        program = [sys.executable, "-m", "benchmarks.calling.queues"]
        with Workers([[*program, SETUPS[name], slots // processes, processes]]) as workers:
            workers.until(lambda: marks.stamped(0), measuring.PATIENCE)
            result = watch(workers, jobs, measuring.PATIENCE + 10 * wait)
            workers.kill()
    if api.calls.total() != jobs:
        raise RuntimeError(f"{name}: {jobs} jobs have made {api.calls.total()} calls.")
    return result | {"in_flight": api.most_in_flight, "wait": wait}


def prepare(name, jobs):
    """Create the tables and enqueue the jobs."""
    import django

    django.setup()
    from .calling import queues
    from .handlers import workloads

    workloads.create_rows(jobs)
    getattr(queues, SETUPS[name])().enqueue(jobs)


def watch(workers, jobs, timeout):
    """Act as the site from the start of the first job until the last has saved its row."""
    from django.db import connection

    start, used = time.monotonic(), workers.cpu_seconds()
    connections, memory, refusals = [], {}, []

    def is_done():
        with connection.cursor() as cursor:
            saved, connected = cursor.execute(PROGRESS).fetchone()
        connections.append(connected)
        refusals.append(is_refused(connection.settings_dict["NAME"]))
        if (reading := (time.monotonic() - start) // MEMORY_EVERY) not in memory:
            memory[reading] = workers.proportional()
        return saved == jobs

    end = workers.until(is_done, timeout, every=REQUEST_EVERY)
    return {
        "connections": max(connections),
        "refused": sum(refusals) / len(refusals),
        "seconds": end - start,
        "cpu": 1000 * (workers.cpu_seconds() - used) / jobs,
        "memory": max(memory.values()),
    }


def is_refused(database):
    """Connect as a request does; return whether the server has refused that."""
    import psycopg

    try:
        psycopg.connect(**servers.postgresql_parameters(database)).close()
    except psycopg.OperationalError:
        return True
    return False


if __name__ == "__main__":
    main()
