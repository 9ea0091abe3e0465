"""Run a chain and many small batches of no-op tasks on one worker, beside Celery's.

python3 -m benchmarks.workflows
python3 -m benchmarks.workflows --links 500 --batches 50 --rounds 3
"""

import json
import os
from functools import partial
from pathlib import Path

from .harness import environment, machine, measuring, projects, rounds, servers
from .harness.marks import Marks

QUEUES = {"django-nobroker": "django-nobroker-tasks@postgresql", "Celery": "Celery@redis"}
CHAIN, BATCHES = "Chain", "Batches"
# The members of each batch. With its callback, it has one job more.
MEMBERS = 2
WARM_UP = 2
COLUMNS = {"enqueue": "Enqueue (ms/job)", "run": "Run (ms/job)", "both": "Both (ms/job)"}


def main():
    """Print the milliseconds that each queue needs for a job of each workflow."""
    options = parse()
    environment.enter(options)
    sizes = {CHAIN: options.links, BATCHES: options.batches}
    report = machine.describe({servers.POSTGRESQL, servers.REDIS}, QUEUES)
    report |= {"sizes": sizes, "members": MEMBERS, "rounds": []}
    for turn in range(options.rounds):
        measuring.tell(f"Round {turn + 1} of {options.rounds}")
        names = rounds.order(list(QUEUES), turn)
        report["rounds"].append(
            {name: projects.apart(measure, QUEUES[name], sizes) for name in names}
        )
    print(table(report))
    if options.json:
        options.json.write_text(json.dumps(report, indent=1) + "\n")


def parse():
    """Read the command line."""
    parser = environment.parser(__doc__)
    parser.add_argument("--links", type=environment.positive, default=150, help="of the chain")
    parser.add_argument("--batches", type=environment.positive, default=100)
    parser.add_argument("--rounds", type=environment.positive, default=7)
    parser.add_argument("--json", type=Path, metavar="FILE", help="where to keep the results")
    return parser.parse_args()


def table(report):
    """Return the results as a table."""
    lines = [
        f"| Workflow | Queue | {' | '.join(COLUMNS.values())} |",
        "|---|---|" + "---:|" * len(COLUMNS),
    ]
    for workflow in report["sizes"]:
        for name in QUEUES:
            results = [one[name][workflow] for one in report["rounds"]]
            cells = (str(rounds.Figure.of(one[key] for one in results)) for key in COLUMNS)
            lines.append(f"| {workflow} | {name} | {' | '.join(cells)} |")
    return "\n".join(lines)


def measure(name, sizes):
    """Return the times of each workflow on one contestant, in a database of its own."""
    os.environ["BENCHMARK_RESULTS"] = "1"
    with projects.Project(name) as project:
        contestant = project.contestant
        contestant.processes = 1
        batches = partial(contestant.enqueue_batches, members=MEMBERS)
        return {
            CHAIN: timed(project, contestant.enqueue_chain, sizes[CHAIN], jobs_each=1),
            BATCHES: timed(project, batches, sizes[BATCHES], jobs_each=MEMBERS + 1),
        }


def timed(project, enqueue, size, jobs_each):
    """Enqueue a workflow, then start a worker. Return the milliseconds for each job."""
    contestant = project.contestant
    marks = Marks.create(project.directory / f"marks-{jobs_each}", stamps=0)
    # The first call connects and imports. Its jobs run with the others.
    enqueue(WARM_UP)
    enqueueing = 1000 / measuring.rate(size * jobs_each, partial(enqueue, size))
    servers.analyze(contestant.database, contestant.name)
    jobs = (WARM_UP + size) * jobs_each
    with measuring.started(contestant) as workers:
        running = 1000 / measuring.drain(contestant, workers, marks, jobs)
    if marks.total != jobs:
        raise RuntimeError(f"{marks.total} jobs have run instead of {jobs}.")
    return {"enqueue": enqueueing, "run": running, "both": enqueueing + running}


if __name__ == "__main__":
    main()
