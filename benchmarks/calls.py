"""Count the Python calls and the statements for each job. Keep the machine otherwise idle.

python3 -m benchmarks.calls
python3 -m benchmarks.calls --database sqlite --only "run a task" --functions 30
"""

import sys
import threading
from collections import Counter
from contextlib import contextmanager
from functools import partial

from .harness import environment, projects, servers

JOBS = 5000


def main():
    """Print a table, and the most frequent functions if they were asked for."""
    options = parse()
    environment.enter(options)
    found = projects.apart(count_all, options.database, options.only or list(CASES))
    print("| For each job | Python calls | Statements |\n|---|---:|---:|")
    for name, (calls, statements) in found.items():
        print(f"| {name} | {calls.total() / JOBS:.0f} | {statements / JOBS:.3g} |")
    for name, (calls, _) in found.items() if options.functions else ():
        print(f"\n{name}")
        for function, count in calls.most_common(options.functions):
            print(f"{count / JOBS:8.2f}  {function}")


def parse():
    """Read the command line."""
    parser = environment.parser(__doc__)
    databases = (servers.POSTGRESQL, servers.MYSQL, servers.SQLITE)
    parser.add_argument("--database", choices=databases, default=servers.POSTGRESQL)
    parser.add_argument("--only", action="append", choices=CASES, help="may be repeated")
    parser.add_argument("--functions", type=environment.positive, help="list this many")
    return parser.parse_args()


def count_all(database, names):
    """Return the calls by function and the number of statements, for each of these cases."""
    from django.db.backends.utils import CursorWrapper

    found = {}
    with projects.Project(f"django-nobroker-tasks@{database}"):
        from django_nobroker import Job

        for name in names:
            work = CASES[name]()
            with counted() as codes:
                work()
            calls = Counter()
            for code, count in codes.items():
                calls[f"{code.co_qualname} ({code.co_filename.rpartition('/')[2]})"] += count
            found[name] = calls, codes[CursorWrapper.execute.__code__]
            Job.objects.all().delete()
    return found


@contextmanager
def counted():
    """Count the calls of each code object, on this thread and on those that start in the block."""
    codes = Counter()

    def note(frame, event, argument):
        if event == "call":
            codes[frame.f_code] += 1

    threading.setprofile(note)
    sys.setprofile(note)
    try:
        yield codes
    finally:
        sys.setprofile(None)
        threading.setprofile(None)


# Each case prepares its jobs, and returns the work to count.


def enqueue(*, is_task):
    """Enqueue the jobs one by one."""
    from django_nobroker import Queue

    from .contestants.tasks import noop

    one = noop.enqueue if is_task else Queue().enqueue
    return lambda: list(map(one, range(JOBS)))


def enqueue_many(*, is_task, **options):
    """Enqueue the jobs with one call."""
    from django_nobroker import Queue

    from .contestants.tasks import noop

    if is_task:
        return partial(noop.enqueue_many, [((number,), {}) for number in range(JOBS)])
    return partial(Queue().enqueue_many, range(JOBS), **options)


def run(*, is_task=False, atomic=False, **options):
    """Run the jobs in a worker with one slot."""
    from django_nobroker import Worker, policy
    from django_nobroker.worker import WorkerOptions

    enqueue_many(is_task=is_task, **options)()
    handler = None if is_task else policy(atomic=atomic)(lambda job: None)
    return Worker.serving(WorkerOptions.checked(burst=True), handler).run


CASES = {
    "enqueue a payload": partial(enqueue, is_task=False),
    "enqueue a task": partial(enqueue, is_task=True),
    "enqueue payloads in bulk": partial(enqueue_many, is_task=False),
    "enqueue tasks in bulk": partial(enqueue_many, is_task=True),
    "run a payload": run,
    "run a task": partial(run, is_task=True),
    "run an atomic handler": partial(run, atomic=True),
    "run a job with its own ordered key": partial(run, ordered="{payload}"),
}

if __name__ == "__main__":
    main()
