"""Run async jobs beside a site's requests, with the servers a millisecond away.

In the case "calls", a job reads a row, calls a slow API and saves it. In "queries", it sends one
query of 200 ms, and in "short", one quick query.

python3 -m benchmarks.slow_calls
python3 -m benchmarks.slow_calls --case queries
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

from . import contestants
from .calling import cases
from .calling.api import PORT, SlowAPI
from .calling.site import Site
from .handlers.proxy import delayed
from .harness import environment, machine, measuring, projects, rounds, servers
from .harness.marks import Marks
from .harness.processes import Workers, cpu_seconds_of_server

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
MAX_CONNECTIONS = "100"
# With more slots, a worker that doesn't share only takes longer to show the same.
MOST_UNSHARED = 200
# Seconds between two requests of the site, and between two readings of the workers' memory.
REQUEST_EVERY = 0.2
MEMORY_EVERY = 2.0
# The heading of each column after the first, and its cell for the figure of all rounds.
COLUMNS = {
    "in_flight": ("In flight", lambda figure: f"{figure.median:,.0f}"),
    "connections": ("Connections", lambda figure: str(figure.most)),
    "refused": ("Refused", lambda figure: f"{figure.median:.0%}"),
    "seconds": ("Seconds", str),
    "cpu": ("CPU (ms/job)", str),
    "memory": ("Memory (MiB)", lambda figure: f"{figure.median:.0f}"),
}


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
    report |= {"case": options.case, "processes": options.processes, "slots": {}}
    for slots in options.slots or cases.CASES[options.case].slots:
        names = options.only or [
            name for name in SETUPS if name != UNSHARED or slots <= MOST_UNSHARED
        ]
        arguments = options.case, slots, options.processes, options.wait or default_wait(slots)
        report["slots"][slots] = results = [
            {name: projects.apart(measure, name, *arguments) for name in rounds.order(names, turn)}
            for turn in range(options.rounds)
        ]
        print(f"{slots} slots\n\n{table(results)}\n\n{ratios(results)}\n", flush=True)
        if options.json:
            options.json.write_text(json.dumps(report, indent=1) + "\n")


def default_wait(slots):
    """Return seconds for a call that are enough to start all the others."""
    return max(5, slots // 100)


def table(results):
    """Return the rounds for one number of slots as a table."""
    names = [name for name in SETUPS if name in results[0]]
    columns = {key: column for key, column in COLUMNS.items() if key in results[0][names[0]]}
    headings = " | ".join(heading for heading, _ in columns.values())
    lines = [f"| Queue | {headings} |", "|---|" + "---:|" * len(columns)]
    for name in names:
        cells = (
            write(rounds.Figure.of(result[name][key] for result in results))
            for key, (_, write) in columns.items()
        )
        lines.append(f"| {name} | {' | '.join(cells)} |")
    return "\n".join(lines)


def ratios(results):
    """Return a line for each other set-up, with our figures divided by its own in each round."""
    if OURS not in results[0]:
        return ""
    lines = []
    for name in (name for name in SETUPS if name in results[0] and name != OURS):
        seconds = rounds.ratio(results, OURS, name, "seconds")
        cpu = rounds.ratio(results, OURS, name, "cpu")
        lines.append(f"{OURS} / {name}: time {seconds}, CPU time {cpu}")
    return "\n".join(lines)


def parse():
    """Read the command line."""
    parser = environment.parser(__doc__)
    positive = environment.positive
    parser.add_argument("--case", choices=cases.CASES, default="calls")
    parser.add_argument("--slots", action="append", type=positive, help="may be repeated")
    parser.add_argument("--only", action="append", choices=SETUPS, help="may be repeated")
    parser.add_argument("--wait", type=positive, help="seconds of a call; default: by the slots")
    parser.add_argument(
        "--processes", type=positive, default=1, help="that django-nobroker splits the slots among"
    )
    parser.add_argument("--rounds", type=positive, default=7)
    parser.add_argument("--json", type=Path, metavar="FILE", help="where to keep the results")
    return parser.parse_args()


def measure(name, case_name, slots, processes, wait):
    """Return the results of one set-up. Raise RuntimeError unless each job has run once."""
    case = cases.CASES[case_name]
    jobs = case.waves * slots
    api = SlowAPI(wait)
    if name not in (OURS, UNSHARED):
        processes = 1
    with ExitStack() as stack:
        database = stack.enter_context(servers.fresh(servers.POSTGRESQL))
        network = stack.enter_context(delayed("POSTGRES", 5432))
        server_pids = [servers.process_id(servers.POSTGRESQL)]
        if name == "Celery":
            server_pids.append(servers.process_id(servers.REDIS))
            stack.enter_context(servers.fresh(servers.REDIS))
            network |= stack.enter_context(delayed("REDIS", 6379))
        marks = Marks.create(Path(stack.enter_context(tempfile.TemporaryDirectory()), "marks"), 2)
        os.environ.update(
            contestants.named(projects.ours()).environment(database),
            DJANGO_SETTINGS_MODULE="benchmarks.handlers.settings",
        )
        os.environ[cases.VARIABLE] = case_name
        os.environ[PORT] = str(stack.enter_context(api.serving()))
        prepare(name, jobs)
        servers.analyze(servers.POSTGRESQL, database)
        program = [sys.executable, "-m", "benchmarks.calling.queues"]
        command = [*program, SETUPS[name], slots // processes, processes]
        with Workers([command], **network) as workers:
            workers.until(lambda: marks.stamped(0), measuring.PATIENCE)
            result = watch(workers, server_pids, marks, jobs, measuring.PATIENCE + 10 * wait)
            workers.kill()
    runs = api.calls.total() if case.calls_api else marks.total
    if runs != jobs:
        raise RuntimeError(f"{name}: {jobs} jobs have run {runs} times.")
    if case.calls_api:
        return result | {"in_flight": api.most_in_flight, "wait": wait}
    return result


def prepare(name, jobs):
    """Create the tables and enqueue the jobs."""
    import django

    django.setup()
    from .calling import queues
    from .handlers import workloads

    workloads.create_rows(jobs)
    getattr(queues, SETUPS[name])().enqueue(jobs)


def watch(workers, server_pids, marks, jobs, timeout):
    """Act as the site from the start of the first job until the last has saved its row."""
    from django.db import connection

    start = time.monotonic()
    site = Site(connection.connection)

    def servers_seconds():
        # A reading of each session would miss those that last for only one job.
        return sum(map(cpu_seconds_of_server, server_pids)) - site.cpu_seconds()

    workers_before = workers.cpu_seconds()
    servers_before = servers_seconds()
    connections = []
    refusals = []
    memory = {}

    def is_done():
        saved, connected = site.progress()
        connections.append(connected)
        refusals.append(site.is_refused())
        if (reading := (time.monotonic() - start) // MEMORY_EVERY) not in memory:
            memory[reading] = workers.proportional()
        return saved == jobs

    workers.until(is_done, timeout, every=REQUEST_EVERY)
    # The queue has yet to save the last outcomes, which is part of its cost.
    time.sleep(REQUEST_EVERY)
    workers_cpu = workers.cpu_seconds() - workers_before
    servers_cpu = servers_seconds() - servers_before
    return {
        "connections": max(connections),
        "refused": sum(refusals) / len(refusals),
        "seconds": marks.stamped(1) - start,
        "cpu": 1000 * (workers_cpu + servers_cpu) / jobs,
        "servers_cpu": 1000 * servers_cpu / jobs,
        "memory": max(*memory.values(), workers.proportional()),
    }


if __name__ == "__main__":
    main()
