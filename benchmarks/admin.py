"""How long the pages of the admin take where a million jobs are kept.

    python3 -m benchmarks.admin
    python3 -m benchmarks.admin --database mysql --times 5

Fills a database of its own with 1,000,000 done, 100,000 dead, 100,000 ready and 100,000 gated jobs,
follows the links of the admin to every page, filter and question, and prints how long each takes
and how many queries it makes. Ends with exit code 1 if one takes longer, or makes more, than is
allowed. The tables need several GB.
"""

import os
import statistics
import sys
import time

from .harness import environment, measuring, servers

# A list reads and masks the tracebacks of its 50 jobs, and every page has the bar of counts.
MOST_MILLISECONDS = 500.0
# For pages that count about 100,000 rows, because no table keeps those totals.
MOST_MILLISECONDS_COUNTING = 2000.0
# Besides those of the bar of counts, which is measured by itself.
MOST_QUERIES = 15
# For searches, causes and full scans. They read errors in chunks, so their queries have no bound.
MOST_MILLISECONDS_READING = 10_000.0


def main():
    """Fill, measure, tell."""
    options = parse()
    environment.enter(options)
    slow = 0
    with servers.fresh(options.database) as name:
        set_up(options.database, name)
        began = time.monotonic()
        fill()
        servers.analyze(options.database, name)
        measuring.tell(f"Filled in {time.monotonic() - began:.0f} s.")
        print(f"{servers.version(options.database)}, median of {options.times}")
        milliseconds, in_bar = measure_bar(options.times)
        print(f"{milliseconds:8.1f} ms {in_bar:4} queries   the bar of counts, on every page")
        for page, milliseconds, queries in measure(options.times):
            most = MOST_MILLISECONDS_COUNTING if page.counts_many else MOST_MILLISECONDS
            over = milliseconds > most or queries - in_bar > MOST_QUERIES
            if page.may_take_long:
                over = milliseconds > MOST_MILLISECONDS_READING
            slow += over
            print(f"{milliseconds:8.1f} ms {queries:4} queries {'!' if over else ' '} {page}")
        close()
    print(f"{slow} over their bounds")
    sys.exit(1 if slow else 0)


def parse():
    """Read the command line."""
    parser = environment.parser(__doc__)
    kinds = (servers.POSTGRESQL, servers.MYSQL, servers.SQLITE)
    parser.add_argument("--database", choices=kinds, default=servers.POSTGRESQL)
    parser.add_argument("--times", type=environment.positive, default=5, help="a page is asked for")
    return parser.parse_args()


def set_up(database, name, settings="benchmarks.harness.admin_settings"):
    """Make this process one of a project with the admin."""
    os.environ |= {
        "DJANGO_SETTINGS_MODULE": settings,
        "BENCHMARK_DATABASE": database,
        "BENCHMARK_NAME": name,
        "BENCHMARK_APP": "django_nobroker",
        "BENCHMARK_BACKEND": "django_nobroker.backend.NobrokerBackend",
    }
    import django

    django.setup()


def fill():
    """Make the tables, a user who may do everything, and the jobs."""
    from django.contrib.auth.models import User
    from django.core.management import call_command

    from .harness import history

    call_command("migrate", verbosity=0)
    User.objects.create_superuser("ann")
    history.write()


def measure(times):
    """Yield each page that the admin leads to, its median time and its number of queries."""
    from django.contrib.auth.models import User
    from django.test import Client

    from .harness.pages import Walk

    client = Client()
    client.force_login(User.objects.get())
    for page, queries in Walk(client):
        yield page, statistics.median(timed(client, page) for _ in range(times)), queries


def measure_bar(times):
    """Return the median time of the bar of counts, and its number of queries."""
    from django.contrib import admin
    from django.contrib.auth.models import User
    from django.db import connection
    from django.template.loader import render_to_string
    from django.test import RequestFactory
    from django.test.utils import CaptureQueriesContext

    from django_nobroker.admin.navigation import Bar

    request = RequestFactory().get("/")
    request.user = User.objects.get()

    def render():
        began = time.perf_counter()
        render_to_string("admin/nobroker/bar.html", {"nobroker_bar": Bar(admin.site, request)})
        return 1000 * (time.perf_counter() - began)

    with CaptureQueriesContext(connection) as queries:
        render()
    return statistics.median(render() for _ in range(times)), len(queries)


def timed(client, page):
    """Return how many milliseconds a page takes."""
    began = time.perf_counter()
    page.ask(client)
    return 1000 * (time.perf_counter() - began)


def close():
    """Let go of the database, which is about to be dropped."""
    from django.db import connection

    connection.close()


if __name__ == "__main__":
    main()
