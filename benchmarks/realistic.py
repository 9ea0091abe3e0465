"""Run realistic handlers with the servers 1 ms away, and compare each queue with none.

python3 -m benchmarks.realistic
python3 -m benchmarks.realistic --workload atomic --only django-nobroker --rounds 1
python3 -m benchmarks.realistic --processes 4 --workload orm --workload cpu
"""

import os
import tempfile
from contextlib import ExitStack
from pathlib import Path

from . import contestants, environment, measuring, projects, rounds, servers
from .handlers.proxy import delayed
from .marks import Marks
from .processes import Workers

BARE = "no queue"
QUEUES = ("django-nobroker", "Celery", "procrastinate", "potatoq")
# The functions in handlers/workloads.py: how many threads run each, and how many jobs take about
# ten seconds without a queue.
WORKLOADS = {
    "orm": (4, 6000),
    "atomic": (4, 4000),
    "webhook": (32, 6000),
    "mixed": (4, 3500),
    "sleep": (1, 100),
    "tenant": (4, 4000),
    "cpu": (4, 2400),
}
CONNECTIONS = "SELECT count(*) FROM pg_stat_activity WHERE datname = '{}' AND client_port > 0"


def main():
    """Print each queue's rate, its share of the rate without a queue, and what it uses."""
    options = parse()
    environment.enter(options)
    names = [BARE, *(options.only or QUEUES)]
    print("| Workload | Queue | Jobs/s | Share | Memory (MiB) | Connections |")
    print("|---|---|---:|---:|---:|---:|")
    for workload in options.workload or WORKLOADS:
        threads, jobs = WORKLOADS[workload]
        slots = (options.processes, 1) if options.processes else (1, threads)
        given = workload, options.jobs or jobs, slots
        results = [
            {name: projects.apart(measure, name, *given) for name in rounds.order(names, number)}
            for number in range(options.rounds)
        ]
        for name in names:
            rate, memory, connections = (
                rounds.Figure.of(one[name][key] for one in results)
                for key in ("drain", "memory", "connections")
            )
            share = rounds.ratio(results, name, BARE, "drain").median
            used = f"{memory.median:.0f} | {connections.most}"
            print(f"| {workload} | {name} | {rate} | {share:.2f} | {used} |", flush=True)


def parse():
    """Read the command line."""
    parser = environment.parser(__doc__)
    parser.add_argument("--workload", action="append", choices=WORKLOADS, help="may be repeated")
    parser.add_argument("--only", action="append", choices=QUEUES, help="may be repeated")
    parser.add_argument(
        "--processes", type=environment.positive, help="run one job in each, instead of threads"
    )
    parser.add_argument("--rounds", type=environment.positive, default=3)
    parser.add_argument(
        "--jobs", type=environment.positive, help="default: depends on the workload"
    )
    return parser.parse_args()


def measure(name, workload, jobs, slots):
    """Return the rate of one queue, and its memory and connections at the end."""
    with ExitStack() as stack:
        database = stack.enter_context(servers.fresh(servers.POSTGRESQL))
        variables = stack.enter_context(delayed("POSTGRES", 5432))
        if name == "Celery":
            stack.enter_context(servers.fresh(servers.REDIS))
            variables |= stack.enter_context(delayed("REDIS", 6379))
        marks = Marks.create(Path(stack.enter_context(tempfile.TemporaryDirectory()), "marks"), 0)
        project = "potatoq" if name == "potatoq" else "django-nobroker"
        os.environ.update(
            contestants.named(f"{project}@postgresql").environment(database),
            DJANGO_SETTINGS_MODULE="benchmarks.handlers.settings",
        )
        commands = prepare(name, workload, jobs).commands(*slots)
        servers.analyze(servers.POSTGRESQL, database)
        with Workers(commands, **variables) as workers:
            # Each job leaves a mark when it starts and another when it ends. The first tenth of
            # the jobs isn't timed: the workers are still starting and connecting.
            start = workers.until(lambda: marks.total > 2 * (jobs // 10), measuring.PATIENCE)
            left = jobs - marks.total // 2
            end = workers.until(lambda: marks.total >= 2 * jobs, measuring.PATIENCE)
            return {
                "drain": left / (end - start),
                "memory": workers.proportional(),
                "connections": servers.ask(servers.POSTGRESQL, CONNECTIONS.format(database)),
            }


def prepare(name, workload, jobs):
    """Create the tables and enqueue the jobs; return the queue."""
    import django

    django.setup()
    from django.db import connection

    from .handlers import queues, workloads

    workloads.create_rows(jobs)
    queue = queues.QUEUES[name](workload, jobs)
    queue.enqueue()
    connection.close()
    return queue


if __name__ == "__main__":
    main()
