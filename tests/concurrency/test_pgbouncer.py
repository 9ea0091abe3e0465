"""Workers behind a real PgBouncer run their jobs, and leave nothing in its sessions."""

import os
import shutil
import socket
import subprocess
from contextlib import ExitStack
from unittest import skipUnless

from django.db import connection

from django_nobroker import Job
from tests.support.preparing import needs_preparing

from .stage import ProcessTestCase

TAGS = ["faults"]

PGBOUNCER = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")
SESSIONS = 10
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
LEFT_BEHIND = """SELECT name FROM pg_settings
WHERE source = 'session' AND category LIKE 'Query Tuning%'
UNION ALL SELECT statement FROM pg_prepared_statements WHERE statement LIKE '%nobroker_job%'"""


@needs_preparing
@skipUnless(PGBOUNCER, "needs pgbouncer")
class PgBouncerTests(ProcessTestCase):
    nobroker = {}

    def start_pooler(self, mode):
        """Start PgBouncer in front of the test's database, and return its port."""
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        known = connection.settings_dict
        password = f"password={known['PASSWORD']}" if known["PASSWORD"] else ""
        path, log = self.scene / "pgbouncer.ini", self.scene / "pgbouncer.log"
        path.write_text(
            CONFIGURATION.format(
                **known, password=password, port=port, mode=mode, sessions=SESSIONS
            )
        )
        # It refuses to run as root.
        user = ["--user", "nobody"] if os.geteuid() == 0 else []
        with log.open("w") as output:
            pooler = self.enterContext(subprocess.Popen([PGBOUNCER, *user, path], stderr=output))
        self.addCleanup(pooler.kill)
        self.wait_for(lambda: "process up" in log.read_text(), "PgBouncer")
        return port

    def check(self, mode, **options):
        port = self.start_pooler(mode)
        self.queue.enqueue_many(range(20))
        database = {"HOST": "127.0.0.1", "PORT": port, "OPTIONS": options}
        worker = self.worker(
            "do_nothing", database=database | {"DISABLE_SERVER_SIDE_CURSORS": True}
        )
        self.wait_for_states(done=20)
        self.assertNotIn("cannot use", worker.stop())
        self.assertEqual({job.attempts for job in Job.objects.all()}, {1})
        params = connection.get_connection_params() | {"host": "127.0.0.1", "port": port}
        with ExitStack() as clients:
            # Each client keeps its transaction open, so together they get all sessions.
            for _ in range(SESSIONS):
                client = clients.enter_context(connection.Database.connect(**params))
                self.assertEqual(client.execute(LEFT_BEHIND).fetchall(), [])

    def test_session_mode(self):
        self.check("session")

    def test_transaction_mode(self):
        self.check("transaction")

    def test_async_jobs_share_connections_in_transaction_mode(self):
        port = self.start_pooler("transaction")
        self.queue.enqueue_many(range(12))
        database = {"HOST": "127.0.0.1", "PORT": port, "DISABLE_SERVER_SIDE_CURSORS": True}
        self.worker("read_wait_and_write", "-c", 12, "--shared-connections", 2, database=database)
        self.wait_for_mark("waiting", 12)
        self.mark("answer")
        self.wait_for_states(done=12)
        self.assertEqual({job.attempts for job in Job.objects.all()}, {1})

    def test_options_do_not_make_the_worker_prepare(self):
        self.check("session", server_side_binding=True, prepare_threshold=2)
