"""Workers behind a real PgBouncer run their jobs, and leave nothing in its sessions."""

from contextlib import ExitStack
from unittest import skipUnless

from django.db import connection

from django_nobroker import Job
from tests.support.preparing import needs_preparing

from .programs.pooler import PGBOUNCER, start_pooler
from .stage import ProcessTestCase

TAGS = ["faults"]

SESSIONS = 10
LEFT_BEHIND = """SELECT name FROM pg_settings
WHERE source = 'session' AND category LIKE 'Query Tuning%'
UNION ALL SELECT statement FROM pg_prepared_statements WHERE statement LIKE '%nobroker_job%'"""


@needs_preparing
@skipUnless(PGBOUNCER, "needs pgbouncer")
class PgBouncerTests(ProcessTestCase):
    nobroker = {}

    def check(self, mode, **options):
        port = start_pooler(self, mode, SESSIONS)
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
        port = start_pooler(self, "transaction", SESSIONS)
        self.queue.enqueue_many(range(12))
        database = {"HOST": "127.0.0.1", "PORT": port, "DISABLE_SERVER_SIDE_CURSORS": True}
        self.worker("read_wait_and_write", "-c", 12, "--shared-connections", 2, database=database)
        self.wait_for_mark("waiting", 12)
        self.mark("answer")
        self.wait_for_states(done=12)
        self.assertEqual({job.attempts for job in Job.objects.all()}, {1})

    def test_options_do_not_make_the_worker_prepare(self):
        self.check("session", server_side_binding=True, prepare_threshold=2)
