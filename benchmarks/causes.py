"""How long it takes to see the causes of many dead letters, and to retry or discard one.

    python3 -m benchmarks.causes --database mysql --letters 50000

Fills a database of its own with copies of real dead letters and their 21 attempts. They
have three causes, two of them in one class. Prints the median time of each page, search and action,
and the memory that the pages need. Ends with exit code 1 if a request takes over ten seconds, the
pages add over 50 MB, or an action changes other jobs than those of its cause.
"""

import resource
import statistics
import sys
import time
from functools import partial
from io import StringIO

from . import admin
from .harness import environment, servers

# The API's answers to ten jobs. With 0, it hangs up.
STATUSES = [503] * 7 + [402] * 2 + [0]
LETTERS = "/admin/nobroker/deadletter/"
MOST_SECONDS, MOST_MEGABYTES = 10, 50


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
    parser.add_argument("--letters", type=environment.positive, default=50_000)
    parser.add_argument("--times", type=environment.positive, default=5, help="requests per page")
    return parser.parse_args()


def fill(count):
    """Create the tables and the dead letters, each with a secret to mask and a traceback."""
    from django.core.management import call_command
    from django.db import connection

    from django_nobroker.models import Job

    from .harness import outage

    call_command("migrate", verbosity=0)
    outage.run(STATUSES)
    columns = [field.column for field in Job._meta.concrete_fields]
    with connection.cursor() as cursor:
        while (size := Job.objects.count()) < count:
            values = (f"id + {size}" if column == "id" else column for column in columns)
            cursor.execute(
                f"INSERT INTO nobroker_job ({', '.join(columns)}) SELECT {', '.join(values)}"
                f" FROM nobroker_job WHERE id <= {count - size}"
            )
        own = (f"{name} = {outage.with_order(name, 'id')}" for name in ("payload", "last_error"))
        cursor.execute(f"UPDATE nobroker_job SET {', '.join(own)} WHERE id > {len(STATUSES)}")
    outage.copy_attempts(len(STATUSES))


def measure(times):
    """Open the pages, then discard the second cause and retry the first."""
    from django.contrib.auth.models import User
    from django.core.management import call_command
    from django.test import Client
    from django.test.utils import setup_test_environment

    client = Client()
    client.force_login(User.objects.create_superuser("ann"))
    client.get(LETTERS)
    before, seconds = peak_memory(), []
    for page in ("groups/", ""):
        for query in ("", "?depth=all", "?q=many+402", "?q=many&depth=all", "?q=1234"):
            url = f"{LETTERS}{page}{query}"
            seconds.append(timed(url, partial(client.get, url), times)[1])
    added = peak_memory() - before
    print(f"{added:8.0f} MB  added to the process's peak of {before:.0f} MB")
    timed(
        "dlq --by-error", lambda: call_command("nobroker", "dlq", "--by-error", stdout=StringIO())
    )
    # Gives responses their `context`.
    setup_test_environment()
    unavailable, unpaid = client.get(f"{LETTERS}groups/").context["groups"][0].causes
    for more in ("", "&depth=all"):
        get = partial(client.get, f"{LETTERS}?{unavailable.query}{more}")
        seconds.append(timed(f"list of a cause{more}", get, times)[1])
    seconds += act(client, "discard", unpaid, "many 402")
    seconds += act(client, "retry", unavailable, "many 503")
    if max(seconds) > MOST_SECONDS or added > MOST_MEGABYTES:
        sys.exit(f"Over a bound: {max(seconds):.1f} s for a request, and {added:.0f} MB.")


def act(client, action, cause, text):
    """Act on a cause and return each request's time; exit unless exactly that cause is gone."""
    from django_nobroker.models import Job

    url, letters = f"{LETTERS}?{cause.query}", Job.objects.dead()
    others = letters.exclude(last_error__contains=text).count()
    asked = {"action": action, "index": 0, "select_across": 1, "_selected_action": cause.newest}
    (page, asking), steps = timed(f"confirmation of {action}", lambda: client.post(url, asked)), []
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
    return [asking, *steps]


def peak_memory():
    """Return the most memory that this process has used, in MB."""
    # Linux counts in KiB, macOS in bytes.
    unit = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit / 1e6


def timed(name, work, times=1):
    """Print the median time of a function, and return its last result and its longest time."""
    seconds, cpu = [], time.process_time()
    for _ in range(times):
        began = time.perf_counter()
        result = work()
        seconds.append(time.perf_counter() - began)
    cpu = (time.process_time() - cpu) / times
    print(f"{statistics.median(seconds):8.2f} s   {name} ({cpu:.2f} s of CPU time)")
    return result, max(seconds)


if __name__ == "__main__":
    main()
