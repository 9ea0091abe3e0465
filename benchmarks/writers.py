"""The cost of NOTIFY for many writers that each commit one job at a time.

    python3 -m benchmarks.writers
    python3 -m benchmarks.writers --writers 64 --seconds 10 --rounds 5

Every writer is a process, so that each may notify on its own. One worker listens throughout;
it serves another queue, so that it is told of all of them and has nothing to run.
"""

import json
import multiprocessing
import os
import time

from .harness import environment, measuring, projects, rounds

# Seconds for all the writers to connect, before they are let go.
CONNECT = 30


def main():
    """Measure with and without notifications, and print what a commit costs."""
    options = parse()
    environment.enter(options)
    taken = []
    for number in range(options.rounds):
        found = {}
        for notify in rounds.order((True, False), number):
            found[notify] = projects.apart(commits, notify, options.writers, options.seconds)
        taken.append(found)
        measuring.tell(f"  on {found[True]:,.0f}  off {found[False]:,.0f} commits a second")
    on, off = (rounds.Figure.of(one[notify] for one in taken) for notify in (True, False))
    share = rounds.Figure.of(one[True] / one[False] for one in taken)
    print(f"{options.writers} writers, {options.rounds} rounds of {options.seconds} s")
    print(f"NOTIFY on:  {on} commits a second")
    print(f"NOTIFY off: {off} commits a second")
    print(f"on / off:   {share}")


def parse():
    """Read the command line."""
    parser = environment.parser(__doc__)
    parser.add_argument("--writers", type=environment.positive, default=64)
    parser.add_argument("--seconds", type=environment.positive, default=10)
    parser.add_argument("--rounds", type=environment.positive, default=5)
    return parser.parse_args()


def commits(notify, writers, seconds):
    """Return how many jobs a second all the writers together have committed."""
    os.environ["BENCHMARK_NOBROKER"] = json.dumps({"NOTIFY": notify})
    with (
        projects.Project() as project,
        project.counting(1, ("-q", "idle"), NOTIFY=True) as workers,
    ):
        workers.until(project.workers_up, measuring.PATIENCE)
        time.sleep(measuring.REST)
        # Before the fork: no writer may use another's session.
        project.contestant.close()
        return sum(run(writers, seconds)) / seconds


def run(writers, seconds):
    """Let so many processes write at the same time; return how many jobs each committed."""
    fork = multiprocessing.get_context("fork")
    counts = fork.Array("q", writers, lock=False)
    start = fork.Barrier(writers)
    processes = [
        fork.Process(target=write, args=(counts, number, start, seconds))
        for number in range(writers)
    ]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    if any(process.exitcode for process in processes):
        raise RuntimeError("A writer failed; see above.")
    return list(counts)


def write(counts, number, start, seconds):
    """Enqueue one job after the other, each in its own commit, until the time is over."""
    from django_nobroker import Queue

    queue = Queue("noop")
    queue.enqueue(0)
    start.wait(CONNECT)
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        queue.enqueue(counts[number])
        counts[number] += 1
    queue.close()


if __name__ == "__main__":
    main()
