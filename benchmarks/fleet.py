"""What many one-slot workers cost PostgreSQL, and how soon they start a job.

    python3 -m benchmarks.fleet
    python3 -m benchmarks.fleet --workers 10 --only procrastinate --rounds 1

Each number of workers is measured idle, under a trickle of ten jobs a second, and under a burst of
1,000 jobs. All the queues use psycopg, so the workers count the statements that its cursors send.
Thirty workers need a max_connections of 200.
"""

import sys
import time

from .harness import environment, measuring, projects, rounds, servers
from .harness.marks import Marks
from .harness.processes import Workers

QUEUES = ("django-nobroker-tasks", "procrastinate", "django-tasks-db")
# Seconds until every worker has started, and knows how many others there are.
ACQUAINTED = 15.0
IDLE_SECONDS = 4.0
TRICKLE, PER_SECOND = 80, 10
BURST = 1000


def main():
    """Measure every queue with every number of workers, and print a table of the medians."""
    options = parse()
    environment.enter(options)
    cases = [(name, n) for name in options.only or QUEUES for n in options.workers or (1, 10, 30)]
    taken = []
    for number in range(options.rounds):
        measuring.tell(f"Round {number + 1} of {options.rounds}")
        taken.append({case: projects.apart(measure, *case) for case in rounds.order(cases, number)})
    columns = list(taken[0][cases[0]])
    print("| Queue | Workers |", " | ".join(columns), "|")
    print("|---|" + "---:|" * (1 + len(columns)))
    for case in cases:
        medians = (rounds.Figure.of(one[case][key] for one in taken).median for key in columns)
        print("|", " | ".join([*map(str, case), *map(rounds.number, medians)]), "|")


def parse():
    """Read the command line."""
    parser = environment.parser(__doc__)
    parser.add_argument("--workers", type=environment.positive, action="append")
    parser.add_argument("--only", choices=QUEUES, action="append")
    parser.add_argument("--rounds", type=environment.positive, default=3)
    return parser.parse_args()


def measure(name, count):
    """Return the figures of one queue with this many workers."""
    with projects.Project(f"{name}@{servers.POSTGRESQL}", stamps=TRICKLE) as project:
        contestant, noted = project.contestant, project.noted
        file = project.directory / "statements"
        file.write_bytes(bytes((project.directory / "marks").stat().st_size))
        sent = Marks(file)
        program = contestant.one_slot_command()[2:]
        command = [sys.executable, "-m", "benchmarks.harness.fleet_worker", file, *program]
        with Workers([command] * count, stop=contestant.stop) as workers:
            workers.until(lambda: sessions(project) > count, measuring.PATIENCE, every=0.1)
            time.sleep(ACQUAINTED)
            before = sent.total
            time.sleep(IDLE_SECONDS)
            idle, before = sent.total - before, sent.total
            latency = measuring.spread(trickle(contestant, workers, noted))
            trickled, before = sent.total - before, sent.total
            began = time.monotonic()
            contestant.fill(BURST)
            ended = workers.until(lambda: noted.total >= BURST, measuring.PATIENCE)
            workers.until(contestant.is_empty, measuring.PATIENCE, every=0.05)
            return {
                "Idle: statements/s": idle / IDLE_SECONDS,
                "Trickle: statements per job": trickled / TRICKLE,
                "Median latency (ms)": latency["p50"],
                "p95 latency (ms)": latency["p95"],
                "Burst: statements per job": (sent.total - before) / BURST,
                "Burst: seconds": ended - began,
            }


def sessions(project):
    """Return how many sessions have connected to a project's database."""
    query = f"SELECT count(*) FROM pg_stat_activity WHERE datname = '{project.name}'"
    return servers.ask(servers.POSTGRESQL, query)


def trickle(contestant, workers, noted):
    """Enqueue jobs at a steady rate; return the seconds between each commit and its start."""
    began, committed = time.monotonic(), []
    for number in range(TRICKLE):
        committed.append(contestant.enqueue_stamp(number))
        time.sleep(max(0.0, began + (number + 1) / PER_SECOND - time.monotonic()))
    workers.until(lambda: all(map(noted.stamped, range(TRICKLE))), measuring.TOO_LATE)
    return [noted.stamped(number) - moment for number, moment in enumerate(committed)]


if __name__ == "__main__":
    main()
