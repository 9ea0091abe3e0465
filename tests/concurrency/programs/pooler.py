"""Starts a real PgBouncer."""

import os
import shutil
import socket
import subprocess

from django.db import connection

from tests.support.work import eventually

PGBOUNCER = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")
# Without a reset query, whatever a worker leaves behind reaches the next client.
CONFIGURATION = """[databases]
{NAME} = host={HOST} port={PORT} user={USER} {password}
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = any
ignore_startup_parameters = options
pool_mode = {mode}
default_pool_size = {sessions}
server_reset_query =
"""


def start_pooler(test, mode, sessions, database=None):
    """Start PgBouncer in front of a database, by default the test's, and return its port."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    known = database or connection.settings_dict
    password = f"password={known['PASSWORD']}" if known["PASSWORD"] else ""
    path, log = test.scene / "pgbouncer.ini", test.scene / "pgbouncer.log"
    path.write_text(
        CONFIGURATION.format(**known, password=password, port=port, mode=mode, sessions=sessions)
    )
    # It refuses to run as root.
    user = ["--user", "nobody"] if os.geteuid() == 0 else []
    with log.open("w") as output:
        pooler = test.enterContext(subprocess.Popen([PGBOUNCER, *user, path], stderr=output))
    test.addCleanup(pooler.kill)
    eventually(lambda: "process up" in log.read_text())
    return port
