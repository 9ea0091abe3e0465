"""Which settings make each contestant's worker the fastest on this machine.

    python3 -m benchmarks.tuning
    python3 -m benchmarks.tuning --only pgqueuer@postgresql --jobs 20000 --rounds 5

Drains the same jobs with the settings that `benchmarks.run` uses, and with each of those that the
contestant's file names beside them, in every round. The fastest belong in its file.
"""

import copy

from . import contestants
from .harness import environment, measuring, projects, rounds, servers


def main():
    """Drain with every setting in every round, and print the rates, the chosen settings first."""
    options = parse()
    environment.enter(options)
    for name in options.only or [
        entry.name for entry in contestants.available(contestants.ENTRIES)
    ]:
        compare(name, options)


def parse():
    """Read the command line."""
    parser = environment.parser(__doc__)
    known = [entry.name for entry in contestants.ENTRIES]
    parser.add_argument("--only", action="append", choices=known, metavar="NAME")
    parser.add_argument("--jobs", type=environment.positive, default=10_000, help="at most")
    parser.add_argument("--rounds", type=environment.positive, default=3)
    return parser.parse_args()


def compare(name, options):
    """Print the rate of one contestant with each of its settings, and its ratio to the first."""
    manners = projects.apart(settings, name)
    taken = []
    for number in range(options.rounds):
        turns = rounds.order(range(len(manners)), number)
        taken.append({turn: projects.apart(drained, name, turn, options.jobs) for turn in turns})
    for turn, manner in enumerate(manners):
        rate = rounds.Figure.of(one[turn] for one in taken)
        share = rounds.Figure.of(one[turn] / one[0] for one in taken)
        print(f"{name:34} {manner:60} {rate}, × {share}", flush=True)


def settings(name):
    """Return how the worker of a contestant is run, with each of its settings."""
    with projects.Project(name) as project:
        turns = range(1 + len(project.contestant.tried))
        # Each of them anew: what one has changed is not the next one's.
        return [chosen(copy.copy(project.contestant), turn).manner for turn in turns]


def chosen(contestant, turn):
    """Return the contestant with one of its settings."""
    vars(contestant).update(contestant.tried[turn - 1] if turn else {})
    return contestant


def drained(name, turn, jobs):
    """Return the jobs a second with one of the settings."""
    with projects.Project(name) as project:
        contestant = chosen(project.contestant, turn)
        jobs = min(jobs, contestant.most_jobs or jobs)
        contestant.fill(jobs)
        servers.analyze(contestant.database, contestant.name)
        with measuring.started(contestant) as workers:
            return measuring.drain(contestant, workers, project.noted, jobs)


if __name__ == "__main__":
    main()
