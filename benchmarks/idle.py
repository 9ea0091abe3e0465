"""How soon a job starts on a worker that has nothing to do, or has just been through a lot.

    python3 -m benchmarks.idle
    python3 -m benchmarks.idle --jobs 200 --rounds 3

Ours on each database, beside pgqueuer and procrastinate. Then ours alone: after the session that
listens was ended by the server, and after a burst of 1,000 jobs.
"""

import time

from . import contestants
from .harness import environment, measuring, projects, rounds, servers

BURST = 1000
LISTENER = """
SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND query LIKE 'LISTEN%'
"""
ALONE = [
    *(projects.ours(kind) for kind in (servers.POSTGRESQL, servers.MYSQL, servers.SQLITE)),
    "pgqueuer@postgresql",
    "procrastinate@postgresql",
]


def main():
    """Measure every scene in every round, and print the medians."""
    options = parse()
    environment.enter(options)
    taken = []
    for number in range(options.rounds):
        measuring.tell(f"Round {number + 1} of {options.rounds}")
        found = {}
        for name in rounds.order(ALONE, number):
            found |= projects.apart(alone, name, options.jobs)
        taken.append(found)
    for scene, keys in taken[0].items():
        told = (f"{key} {rounds.Figure.of(one[scene][key] for one in taken)}" for key in keys)
        print(f"{scene:56} " + "  ".join(told))


def parse():
    """Read the command line."""
    parser = environment.parser(__doc__)
    parser.add_argument("--jobs", type=environment.positive, default=200, help="in each scene")
    parser.add_argument("--rounds", type=environment.positive, default=3)
    return parser.parse_args()


def alone(name, jobs):
    """Return {scene: p50 and p95 in milliseconds} of one worker of this contestant."""
    with projects.Project(name, stamps=3 * jobs + 1) as project:
        contestant, noted = project.contestant, project.noted
        with measuring.started(contestant) as workers:

            def spread(scene):
                time.sleep(measuring.REST)
                numbers = range(1 + scene * jobs, 1 + (scene + 1) * jobs)
                return measuring.spread(measuring.latencies(contestant, workers, noted, numbers))

            # The first one starts when the worker is up.
            measuring.latencies(contestant, workers, noted, [0])
            listener = end_listener_of(project) if name == projects.ours() else None
            found = {name: spread(0)}
            if name.startswith(contestants.NOBROKER):
                contestant.fill(BURST)
                workers.until(lambda: noted.total >= BURST, measuring.PATIENCE)
                found[f"{name}, after a burst of {BURST}"] = spread(1)
            if listener:
                listener()
                found[f"{name}, after its listener was ended"] = spread(2)
        return found


def end_listener_of(project):
    """Return a function that ends the session that listens now."""
    # Found while LISTEN is the last thing that it said.
    pid = servers.ask(servers.POSTGRESQL, LISTENER, project.name)

    def end():
        if not servers.ask(servers.POSTGRESQL, f"SELECT pg_terminate_backend({pid})"):
            raise RuntimeError("The session that listens could not be ended.")

    return end


if __name__ == "__main__":
    main()
