"""Run realistic handlers with the servers 1 ms away, and compare each queue with bare threads.

python3 -m benchmarks.realistic
python3 -m benchmarks.realistic --workload atomic --only django-nobroker --rounds 1
"""

import os
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from . import environment, measuring, projects, rounds, servers
from .handlers.proxy import delayed
from .marks import Marks
from .processes import Workers

BARE = "bare threads"
QUEUES = ("django-nobroker", "Celery", "procrastinate")
# The functions in handlers/workloads.py, and how many threads run each.
THREADS = {"orm": 4, "atomic": 4, "webhook": 32, "mixed": 4, "tenant": 4}


def main():
    """Print each queue's rate, and its share of the rate of bare threads."""
    options = parse()
    environment.enter(options)
    names = [BARE, *(options.only or QUEUES)]
    print("| workload | queue | jobs/s | share of bare threads |\n|---|---|---|---|")
    for workload in options.workload or THREADS:
        results = [
            {
                name: {"drain": projects.apart(measure, name, workload, options.jobs)}
                for name in rounds.order(names, number)
            }
            for number in range(options.rounds)
        ]
        for name in names:
            rate = rounds.figures(results, name)["drain"]
            share = rounds.ratio(results, name, BARE, "drain")
            print(f"| {workload} | {name} | {rate} | {share} |", flush=True)


def parse():
    """Read the command line."""
    parser = environment.parser(__doc__)
    parser.add_argument("--workload", action="append", choices=THREADS, help="may be repeated")
    parser.add_argument("--only", action="append", choices=QUEUES, help="may be repeated")
    parser.add_argument("--rounds", type=environment.positive, default=3)
    parser.add_argument("--jobs", type=environment.positive, default=1200)
    return parser.parse_args()


def measure(name, workload, jobs):
    """Return the jobs per second of one queue, in a new database."""
    with ExitStack() as stack:
        database = stack.enter_context(servers.fresh(servers.POSTGRESQL))
        variables = stack.enter_context(delayed("POSTGRES", 5432))
        if name == "Celery":
            stack.enter_context(servers.fresh(servers.REDIS))
            variables |= stack.enter_context(delayed("REDIS", 6379))
        marks = Marks.create(Path(stack.enter_context(tempfile.TemporaryDirectory()), "marks"), 0)
        os.environ.update(
            DJANGO_SETTINGS_MODULE="benchmarks.handlers.settings",
            BENCHMARK_APP="django_nobroker",
            BENCHMARK_DATABASE=servers.POSTGRESQL,
            BENCHMARK_NAME=database,
        )
        command = prepare(name, workload, jobs)
        servers.analyze(servers.POSTGRESQL, database)
        with Workers([command], **variables) as workers:
            # Each job leaves a mark when it starts and another when it ends.
            end = workers.until(lambda: marks.total >= 2 * jobs, measuring.PATIENCE)
        return jobs / (end - marks.first)


def prepare(name, workload, jobs):
    """Create the tables and enqueue the jobs; return the command of a worker."""
    import django

    django.setup()
    from .handlers import queues, workloads

    workloads.create_rows(jobs)
    queues.QUEUES[name](workload, jobs).enqueue()
    return [sys.executable, "-m", queues.__name__, name, workload, jobs, THREADS[workload]]


if __name__ == "__main__":
    main()
