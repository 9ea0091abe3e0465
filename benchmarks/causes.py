"""How long it takes to see the causes of many dead letters, and to retry or discard one.

    python3 -m benchmarks.causes --database mysql --letters 100000

Fills a database of its own with dead letters of three causes, two of them in one class. Prints the
median time of each page, the memory that the page of groups needs, and the time of
each action. Ends with exit code 1 if an action changes other jobs than those of its cause.
"""

import json
import resource
import statistics
import sys
import time
from datetime import timedelta
from io import StringIO

from . import admin, environment, servers

# Seven in ten, two in ten, and the rest.
ERRORS = (
    *[("requests.exceptions.HTTPError", "API returned 503 for https://pay.example/{}")] * 7,
    *[("requests.exceptions.HTTPError", "API returned 402 for https://pay.example/{}")] * 2,
    ("builtins.TimeoutError", "The read operation timed out"),
)
STACK = "Traceback (most recent call last):\n" + 12 * (
    '  File "/srv/venv/lib/python3.13/site-packages/requests/sessions.py", line 589, in request\n'
    "    resp = self.send(prep, **send_kwargs)\n"
)
TRACEBACK = (
    f"{STACK}pay.GatewayError: Request {{}} failed upstream\n\n"
    f"The above exception was the direct cause of the following exception:\n\n{STACK}{{}}\n"
)
LETTERS = "/admin/nobroker/deadletter/"
BATCH = 1000


def main():
    """Fill, measure, print."""
    options = parse()
    environment.enter(options)
    with servers.fresh(options.database) as name:
        admin.set_up(options.database, name)
        try:
            fill(options.letters)
            servers.analyze(options.database, name)
            print(f"{servers.version(options.database)}, {options.letters:,} dead letters")
            measure(options.times)
        finally:
            admin.close()


def parse():
    """Read the command line."""
    parser = environment.parser(__doc__)
    kinds = (servers.POSTGRESQL, servers.MYSQL, servers.SQLITE)
    parser.add_argument("--database", choices=kinds, default=servers.POSTGRESQL)
    parser.add_argument("--letters", type=environment.positive, default=100_000)
    parser.add_argument("--times", type=environment.positive, default=5, help="requests per page")
    return parser.parse_args()


def fill(count):
    """Create the tables and the dead letters, each with a secret to mask and a traceback."""
    from django.core.management import call_command
    from django.utils import timezone

    from django_nobroker.models import Attempt, Job

    call_command("migrate", verbosity=0)
    first = timezone.now() - timedelta(seconds=count)

    def letter(number):
        name, message = ERRORS[number % len(ERRORS)]
        return Job(
            queue="payments",
            payload_text=json.dumps({"order": number, "amount": "19.90", "token": f"tk_{number}x"}),
            state="dead",
            attempts=5,
            error_class=name,
            last_error=f"{name.rpartition('.')[2]}: {message.format(number)}",
            finished_at=first + timedelta(seconds=number),
        )

    for start in range(0, count, BATCH):
        Job.objects.bulk_create(map(letter, range(start, min(count, start + BATCH))))
        jobs = Job.objects.filter(finished_at__gte=first + timedelta(seconds=start), state="dead")
        Attempt.objects.bulk_create(
            Attempt(
                job_id=pk, fence=9, number=5, message=error, traceback=TRACEBACK.format(pk, error)
            )
            for pk, error in jobs.values_list("pk", "last_error")
        )


def measure(times):
    """Open the pages, then discard the second cause and retry the first."""
    from django.contrib.auth.models import User
    from django.core.management import call_command
    from django.test import Client
    from django.test.utils import setup_test_environment

    client = Client()
    client.force_login(User.objects.create_superuser("ann"))
    before = peak_memory()
    timed("page of groups", lambda: client.get(f"{LETTERS}groups/"), times)
    print(f"{peak_memory() - before:8.0f} MB  added to the process's peak of {before:.0f} MB")
    timed(
        "dlq --by-error", lambda: call_command("nobroker", "dlq", "--by-error", stdout=StringIO())
    )
    # Gives responses their `context`.
    setup_test_environment()
    unavailable, unpaid = client.get(f"{LETTERS}groups/").context["groups"][0].causes
    timed("list of a cause", lambda: client.get(f"{LETTERS}?{unavailable.query}"), times)
    act(client, "discard", unpaid, "returned 402")
    act(client, "retry", unavailable, "returned 503")


def act(client, action, cause, text):
    """Confirm an action on a cause and take its steps; exit unless exactly that cause is gone."""
    from django_nobroker.models import Job

    url, letters = f"{LETTERS}?{cause.query}", Job.objects.dead()
    others = letters.exclude(last_error__contains=text).count()
    asked = {"action": action, "index": 0, "select_across": 1, "_selected_action": cause.newest}
    page, steps = timed(f"confirmation of {action}", lambda: client.post(url, asked)), []
    count = letters.count() - others
    while page.status_code == 200:
        began = time.perf_counter()
        page = client.post(url, dict(page.context["fields"]))
        steps.append(time.perf_counter() - began)
    print(
        f"{sum(steps):8.2f} s   {action} {count:,}: {len(steps)} steps of up to {max(steps):.1f} s"
    )
    if letters.count() != others or letters.filter(last_error__contains=text).exists():
        sys.exit(f"{action} did not change exactly the jobs of its cause.")


def peak_memory():
    """Return the most memory that this process has used, in MB."""
    # Linux counts in KiB, macOS in bytes.
    unit = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit / 1e6


def timed(name, work, times=1):
    """Print the median time of a function, and return its last result."""
    seconds = []
    for _ in range(times):
        began = time.perf_counter()
        result = work()
        seconds.append(time.perf_counter() - began)
    print(f"{statistics.median(seconds):8.2f} s   {name}")
    return result


if __name__ == "__main__":
    main()
