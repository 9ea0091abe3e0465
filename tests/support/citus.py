"""Runs the suite on an existing Citus cluster, with the job tables in a distributed schema.

    export POSTGRES_PORT=9700 CITUS_WORKERS=127.0.0.1:9701,127.0.0.1:9702
    python3 runtests.py --database postgresql tests.transitions

The POSTGRES_ variables name the coordinator, and a superuser that exists on every node. The test
database is created on all nodes, and dropped afterwards. With CITUS_JOBS=coordinator, the job
tables stay on the coordinator.
"""

import os
from contextlib import closing
from unittest import skipIf

from django.db import connection
from django.db.utils import ConnectionHandler

from .processes import ROOT

SCRIPTS = ROOT / "docs" / "how-to" / "citus"
# The host and port of each worker node. The list is empty unless the suite runs on Citus.
WORKERS = [
    address.strip().rsplit(":", 1)
    for address in os.environ.get("CITUS_WORKERS", "").split(",")
    if address and os.environ.get("NOBROKER_TEST_DATABASE") == "postgresql"
]


def not_on_citus(reason):
    """Skip a test if the suite runs on Citus."""
    return skipIf(WORKERS, f"on Citus, {reason}")


def execute(node, statement, params=None):
    """Run a statement on a new connection. A node is described by an entry of DATABASES."""
    session = ConnectionHandler({"default": {}, "node": dict(node)})["node"]
    with closing(session), session.cursor() as cursor:
        cursor.execute(statement, params)


def form_cluster(coordinator, workers):
    for node in (coordinator, *workers):
        execute(node, "CREATE EXTENSION citus")
    for node in (coordinator, *workers):
        function = "citus_set_coordinator_host" if node is coordinator else "citus_add_node"
        execute(coordinator, f"SELECT {function}(%s, %s)", [node["HOST"], int(node["PORT"])])


def follow_guide(coordinator, *, move_jobs):
    """Run the guide's scripts, which add all tables to Citus and then move the job tables."""
    execute(coordinator, (SCRIPTS / "add-tables.sql").read_text("utf-8"))
    if move_jobs:
        execute(coordinator, (SCRIPTS / "move-jobs.sql").read_text("utf-8"))


def worker_nodes():
    return [connection.settings_dict | {"HOST": host, "PORT": port} for host, port in WORKERS]


def set_up():
    """Extend the test database, which Django has created on the coordinator, to all nodes."""
    for node in worker_nodes():
        execute(node | {"NAME": "postgres"}, f"CREATE DATABASE {node['NAME']}")
    form_cluster(connection.settings_dict, worker_nodes())
    follow_guide(connection.settings_dict, move_jobs=os.environ.get("CITUS_JOBS") != "coordinator")
    # Only new sessions get the search path.
    connection.close()


def tear_down():
    for node in worker_nodes():
        execute(node | {"NAME": "postgres"}, f"DROP DATABASE {node['NAME']} WITH (FORCE)")
