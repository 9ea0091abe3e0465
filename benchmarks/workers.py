"""Do workers side by side get in each other's way? One and several drain the same jobs.

    python3 -m benchmarks.workers
    python3 -m benchmarks.workers --workers 1 --workers 4 --jobs 100000 --rounds 5

The workers are up and idle first; then all the jobs are committed at once, and the time runs from
that commit until the queue is empty. A claim is the statement that leases jobs; one that found
nothing lost a race, or asked once more than there was to be had.
"""

import time

from .harness import environment, measuring, projects, rounds


def main():
    """Measure each number of workers in every round, and say how they compare."""
    options = parse()
    environment.enter(options)
    numbers = options.workers or [1, 4]
    taken = []
    for number in range(options.rounds):
        found = {}
        for workers in rounds.order(numbers, number):
            found[workers] = projects.apart(drain, workers, options.jobs)
        taken.append(found)
        told = (f"{n}: {one['rate']:,.0f} a second" for n, one in sorted(found.items()))
        measuring.tell("  " + "  ".join(told))
    print(f"{options.jobs:,} jobs, {options.rounds} rounds, medians (least to most)")
    for workers in numbers:
        describe(taken, workers, numbers[0])


def parse():
    """Read the command line."""
    parser = environment.parser(__doc__)
    add = parser.add_argument
    add("--workers", type=environment.positive, action="append", help="default: 1, and 4")
    add("--jobs", type=environment.positive, default=50_000)
    add("--rounds", type=environment.positive, default=5)
    return parser.parse_args()


def describe(taken, workers, base):
    """Print the figures of one number of workers."""
    rate, empty, claims, looks = (
        rounds.Figure.of(one[workers][key] for one in taken)
        for key in ("rate", "empty", "claims", "looks")
    )
    share = rounds.Figure.of(one[workers]["rate"] / one[base]["rate"] for one in taken)
    print(f"{workers} worker(s): {rate} jobs a second, × {share} of {base} worker(s)")
    print(f"  for 1,000 jobs: {claims} claims, {empty} of them empty; {looks} looks at the lanes")


def drain(count, jobs):
    """Return the rate of so many workers, and their statements for each 1,000 jobs."""
    from django.db import transaction

    with projects.Project() as project:
        with project.counting(count) as workers:
            workers.until(lambda: project.workers_up() == count, measuring.PATIENCE)
            time.sleep(measuring.REST)
            with transaction.atomic():
                project.contestant.fill(jobs)
            began = time.monotonic()
            workers.until(lambda: project.noted.total >= jobs, measuring.PATIENCE)
            end = workers.until(project.contestant.is_empty, measuring.PATIENCE)
        claim, look = workers.counted["claim"], workers.counted["look"]
        if claim.rows < jobs:
            raise RuntimeError(f"Only {claim.rows} of {jobs} leases were counted.")
        return {
            "rate": jobs / (end - began),
            "claims": claim.statements / jobs * 1000,
            "empty": claim.empty / jobs * 1000,
            "looks": look.statements / jobs * 1000,
        }


if __name__ == "__main__":
    main()
