"""Drain no-op items in shared calls: with @many on each database, and with celery-batches.

python3 -m benchmarks.items
python3 -m benchmarks.items --size 500 --items 10000 --rounds 3
"""

import json
import os
from dataclasses import replace
from pathlib import Path

from . import contestants
from .harness import environment, machine, measuring, projects, rounds, servers
from .harness.marks import Marks

PEER = "celery-batches on Redis"
# The contestant that each row is based on, and its own module.
QUEUES = {
    "django-nobroker on PostgreSQL": ("django-nobroker-tasks@postgresql", "nobroker_items"),
    "django-nobroker on MariaDB": ("django-nobroker-tasks@mysql", "nobroker_items"),
    "django-nobroker on SQLite": ("django-nobroker-tasks@sqlite", "nobroker_items"),
    PEER: ("Celery@redis", "celery_batches"),
}
# The rows that are faster with two worker processes than with one. Check with --processes.
TWO_PROCESSES = ("django-nobroker on PostgreSQL", PEER)
SIZES = (10, 500, 1000)
# Celery's messages are sent one by one, so it gets this part of the items.
PEERS_PART = 4


def main():
    """Print the items that each queue drains in a second, for each size of a call."""
    options = parse()
    environment.enter(options, "items")
    packages = ("django-nobroker", "celery", "celery-batches")
    kinds = {contestants.named(name).database for name, _ in QUEUES.values()}
    report = machine.describe(kinds, packages)
    report |= {"items": options.items, "sizes": options.size or SIZES, "rounds": []}
    for turn in range(options.rounds):
        measuring.tell(f"Round {turn + 1} of {options.rounds}")
        report["rounds"].append(
            {
                name: projects.apart(
                    measure, name, report["sizes"], options.items, options.processes
                )
                for name in rounds.order(list(QUEUES), turn)
            }
        )
    print(table(report))
    if options.json:
        options.json.write_text(json.dumps(report, indent=1) + "\n")


def parse():
    """Read the command line."""
    parser = environment.parser(__doc__)
    parser.add_argument("--size", type=environment.positive, action="append", help="of a call")
    parser.add_argument("--items", type=environment.positive, default=20_000)
    parser.add_argument("--processes", type=environment.positive, help="instead of the fastest")
    parser.add_argument("--rounds", type=environment.positive, default=7)
    parser.add_argument("--json", type=Path, metavar="FILE", help="where to keep the results")
    return parser.parse_args()


def table(report):
    """Return the results as a table. Ratios are those within a round."""
    lines = ["| Size | Queue | Items/s | Times celery-batches |", "|---:|---|---:|---:|"]
    for index, size in enumerate(report["sizes"]):
        for name in QUEUES:
            pairs = [(one[name][index], one[PEER][index]) for one in report["rounds"]]
            rate = rounds.Figure.of(own for own, _ in pairs)
            ratio = "" if name == PEER else rounds.Figure.of(own / peer for own, peer in pairs)
            lines.append(f"| {size:,} | {name} | {rate} | {ratio} |")
    return "\n".join(lines)


def measure(name, sizes, count, processes=None):
    """Return one queue's rate for each size, in a database of its own."""
    base, module = QUEUES[name]
    # Only workers use the size.
    os.environ["BENCHMARK_SIZE"] = "1"
    count = count // PEERS_PART if name == PEER else count
    rates = []
    with projects.Project(replace(contestants.named(base), module=module)) as project:
        contestant = project.contestant
        contestant.processes = processes or (2 if name in TWO_PROCESSES else 1)
        for size in sizes:
            os.environ["BENCHMARK_SIZE"] = str(size)
            marks = Marks.create(project.directory / f"marks-{size}", stamps=0)
            contestant.fill(count)
            servers.analyze(contestant.database, contestant.name)
            with measuring.started(contestant) as workers:
                rates.append(measuring.drain(contestant, workers, marks, count))
            if marks.total != count:
                raise RuntimeError(f"{marks.total} items have run instead of {count}.")
    return rates


if __name__ == "__main__":
    main()
