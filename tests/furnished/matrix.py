"""The sites, the kinds of worker and the events, and which of them meet on each database."""

from itertools import product
from typing import NamedTuple

WORKERS = {
    "plain": (),
    "threads": ("--concurrency", 8),
    "processes": ("--processes", 2),
    "shared": ("--concurrency", 12, "--shared-connections", 2),
}
# In a deploy, the worker is stopped during a remembered call. In a cut, each call ends the session
# of its job. A further event, "cancel", stops a mailing whose jobs wait for shared connections.
EVENTS = ("calm", "deploy", "cut")

USUAL = frozenset(
    {"replica", "log_table", "database_cache", "tenant", "wrapper", "other_app", "celery"}
)
SITES = {
    "usual": USUAL,
    "pool": USUAL | {"pool"},
    "two_replicas": USUAL | {"second_replica"},
    "log_database": USUAL | {"log_database"},
    "job_database": USUAL | {"job_database"},
    "session_setup": USUAL | {"session_setup"},
    "sentry": USUAL | {"sentry"},
    "django_tenants": USUAL - {"tenant"} | {"django_tenants"},
    # In transaction mode, a tenant can't be stored in the session.
    "pgbouncer": USUAL - {"tenant"} | {"pgbouncer"},
}
# SQLite has no session variables. A log table there deadlocks any program with threads: one holds
# the write lock and waits for the handler, and another holds the handler and waits for that lock.
NEED_A_SERVER = frozenset({"tenant", "log_table"})


class Case(NamedTuple):
    site: str
    worker: str
    event: str


def _cases(sites, workers, events):
    return [Case(*names) for names in product(sites, workers, events)]


CASES = {
    "postgresql": [
        *_cases(["usual"], WORKERS, EVENTS),
        Case("usual", "shared", "cancel"),
        Case("pool", "threads", "cut"),
        Case("pool", "shared", "deploy"),
        *_cases([site for site in SITES if site != "usual"], ["shared"], ["cut"]),
    ],
    "mysql": [*_cases(["usual"], ["shared"], [*EVENTS, "cancel"]), Case("usual", "threads", "cut")],
    "sqlite": _cases(["usual"], ["plain", "threads"], ["deploy"]),
}
