"""Does the queue stay as fast and small? Beside old jobs, and over very many jobs.

    python3 -m benchmarks.steady pruning
    python3 -m benchmarks.steady pruning --rows 2000000 --seconds 120 --rounds 3
    python3 -m benchmarks.steady memory --jobs 1000000
    python3 -m benchmarks.steady history --rows 10000000

`pruning` fills the table with done jobs that are past their time, and compares the jobs a second
of a worker that deletes them meanwhile with those of one that keeps them. `memory` compares what a
worker holds after 5 % of the jobs with what it holds at the end. `history` compares the time of an
enqueue and of a claim in two databases, one of which is full of done jobs.
"""

import statistics
import tempfile
import time
from pathlib import Path

from . import contestants
from .harness import environment, measuring, projects, rounds, servers
from .harness.marks import Marks

# Jobs that wait, so that the worker never lacks work and the queue never grows.
BACKLOG = 5_000
KEEP = 86_400
# As a program in any language would write jobs that were done two days ago.
OLD_ROWS = """
INSERT INTO nobroker_job (queue, payload, state, attempts, fence, available_at, created_at,
    started_at, finished_at)
SELECT 'noop', number::text, 'done', 1, 2, ago, ago, ago, ago
FROM generate_series(1, {rows}) AS number,
    LATERAL (SELECT STATEMENT_TIMESTAMP() - INTERVAL '2 days' AS ago) AS two_days
"""
LEFT = f"""
SELECT count(*) FROM nobroker_job
WHERE state = 'done' AND finished_at < STATEMENT_TIMESTAMP() - INTERVAL '{KEEP} seconds'
"""


def main():
    """Answer the question that was put."""
    options = parse()
    environment.enter(options)
    if options.question == "memory":
        grown(options.jobs)
    elif options.question == "history":
        compare_history(options.rows, options.rounds)
    else:
        compare(options)


def parse():
    """Read the command line."""
    parser = environment.parser(__doc__)
    questions = parser.add_subparsers(dest="question", required=True)
    pruning = questions.add_parser("pruning")
    pruning.add_argument("--rows", type=environment.positive, default=2_000_000)
    pruning.add_argument("--seconds", type=environment.positive, default=120)
    pruning.add_argument("--rounds", type=environment.positive, default=3)
    memory = questions.add_parser("memory")
    memory.add_argument("--jobs", type=environment.positive, default=1_000_000)
    history = questions.add_parser("history")
    history.add_argument("--rows", type=environment.positive, default=10_000_000)
    history.add_argument("--rounds", type=environment.positive, default=5)
    return parser.parse_args()


def compare(options):
    """Work with and without pruning in every round, and say how they compare."""
    taken = []
    for number in range(options.rounds):
        found = {}
        for prunes in rounds.order((True, False), number):
            found[prunes] = one = projects.apart(steady, prunes, options.rows, options.seconds)
            measuring.tell(f"  {'pruning' if prunes else 'keeping'}: {one['rate']:,.0f} a second")
        taken.append(found)
    print(f"{options.rows:,} old rows, {options.rounds} rounds of {options.seconds} s")
    for prunes in (True, False):
        told = {key: rounds.Figure.of(one[prunes][key] for one in taken) for key in taken[0][True]}
        print("pruning" if prunes else "keeping")
        print("\n".join(f"  {key}: {figure}" for key, figure in told.items() if figure))
    share = rounds.Figure.of(one[True]["rate"] / one[False]["rate"] for one in taken)
    print(f"rate, pruning / keeping: {share}")


def steady(prunes, rows, seconds):
    """Return what a worker under a steady load did in so many seconds."""
    from django.db import connection

    with projects.Project() as project:
        with connection.cursor() as cursor:
            cursor.execute(OLD_ROWS.format(rows=rows))
        servers.analyze(servers.POSTGRESQL, project.name)
        with project.counting(KEEP_DONE=KEEP if prunes else None) as workers:
            supply = Supply(project)
            supply.last(workers, measuring.REST)
            memory = workers.resident()
            found = {
                "rate": supply.last(workers, seconds),
                "MiB at the start": memory,
                "MiB at the end": workers.resident(),
            }
        prune = workers.counted["prune"]
        left = servers.ask(servers.POSTGRESQL, LEFT, project.name)
        return found | {
            "old rows deleted": rows - left,
            "statements that deleted": prune.statements or None,
            "rows of one, mean": prune.rows / prune.statements if prune.statements else None,
            "rows of one, most": prune.most or None,
        }


class Supply:
    """Keeps a worker at work: what it has run is replaced."""

    def __init__(self, project):
        self._project = project
        self._written = 0

    def last(self, workers, seconds):
        """Return the jobs a second that were run in so many seconds, counted from a first one."""
        workers.until(lambda: self._top_up() or self._ran, measuring.PATIENCE)
        before, began = self._ran, time.monotonic()
        limit = seconds + measuring.PATIENCE
        end = workers.until(lambda: self._top_up() or time.monotonic() > began + seconds, limit)
        return (self._ran - before) / (end - began)

    @property
    def _ran(self):
        return self._project.noted.total

    def _top_up(self):
        if self._written - self._ran < BACKLOG:
            self._project.contestant.enqueue_many(1000)
            self._written += 1000


def compare_history(rows, count):
    """Print the milliseconds of an enqueue and of a claim, beside done jobs and beside none."""
    kind = servers.POSTGRESQL
    with servers.fresh(kind) as empty, servers.fresh(kind) as full:
        for name, old in ((empty, 0), (full, rows)):
            projects.apart(fill, name, old)
        taken = [
            {name: projects.apart(time_calls, name) for name in rounds.order((empty, full), number)}
            for number in range(count)
        ]
    for call in ("enqueue", "claim"):
        none, many = (rounds.Figure.of(one[name][call] for one in taken) for name in (empty, full))
        ratio = rounds.ratio(taken, full, empty, call)
        print(f"{call}: {none} ms beside none, {many} ms beside {rows:,}, × {ratio}")


def load(name):
    """Return django-nobroker's contestant, set up for an existing database."""
    with tempfile.TemporaryDirectory() as directory:
        Marks.create(Path(directory, "marks"), 0)
        return contestants.named(projects.ours()).load(name)


def fill(name, rows):
    """Create the tables, with this many done jobs."""
    from django.db import connection

    load(name).prepare()
    with connection.cursor() as cursor:
        cursor.execute(OLD_ROWS.format(rows=rows))
        cursor.execute("CHECKPOINT")
    servers.analyze(servers.POSTGRESQL, name)


def time_calls(name, calls=300):
    """Return the median milliseconds of an enqueue and of a claim."""
    load(name)
    from django_nobroker import Queue

    queue, times = Queue("noop"), {"enqueue": [], "claim": []}
    for number in range(calls):
        began = time.perf_counter()
        queue.enqueue(number)
        enqueued = time.perf_counter()
        job = queue.lease_one()
        times["claim"].append(time.perf_counter() - enqueued)
        times["enqueue"].append(enqueued - began)
        queue.ack(job)
    return {call: 1000 * statistics.median(found) for call, found in times.items()}


def grown(jobs):
    """Print what a worker holds after 5 % of the jobs, at the end, and at most."""
    early, end, most, rate = projects.apart(hold, jobs)
    print(f"{jobs:,} jobs through one worker, {rounds.number(rate)} a second")
    print(f"resident MiB after 5 %: {early:.1f}, at the end: {end:.1f}, at most: {most:.1f}")
    print(f"end / 5 %: {end / early:.3f}")


def hold(jobs):
    """Return the resident mebibytes at 5 %, at the end and at most, and the jobs a second."""
    with projects.Project() as project:
        project.contestant.fill(jobs)
        servers.analyze(servers.POSTGRESQL, project.name)
        with measuring.started(project.contestant) as workers:
            seen = []

            def reached(count):
                seen.append(workers.resident())
                return project.noted.total >= count

            patience = measuring.PATIENCE + jobs / 1000
            workers.until(lambda: reached(jobs // 20), patience, every=0.05)
            early = seen[-1]
            workers.until(lambda: reached(jobs), patience, every=0.05)
            end = workers.until(project.contestant.is_empty, patience)
            rate = jobs / (end - project.noted.first)
            return early, workers.resident(), max(seen), rate


if __name__ == "__main__":
    main()
