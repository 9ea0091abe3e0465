"""No statement gets expensive when a backlog is planned with the statistics of a quiet day.

Each test leaves PostgreSQL with other statistics, and then measures every statement that the work
in `backlog` sends. To cover a new feature, use it there.
"""

from django.apps import apps
from django.contrib.auth.models import User
from django.test import TransactionTestCase, override_settings, tag

from django_nobroker import Batch, Limit
from django_nobroker.consuming.leasing import shared_gatekeeper
from django_nobroker.db import clock
from django_nobroker.models import Ticket
from django_nobroker.sql.preparing import HAS_CITUS
from tests.gates.simulation import patch_clock
from tests.support.logs import store_logs
from tests.support.preparing import as_worker, needs_preparing
from tests.support.statements import execute
from tests.support.work import Quiet

from .backlog import HOUR, SIZE, Backlog, end, enqueue
from .metering import metered

TABLES = sorted({model._meta.db_table for model in apps.get_app_config("nobroker").get_models()})
# The rows that one statement may read. The backlog has about 4 * SIZE jobs and 2 * SIZE tickets.
# A frequent statement must not scan either table, and the others may do so a few times.
FREQUENT, OCCASIONAL = 1.5 * SIZE, 20 * SIZE


def analyze(command="ANALYZE"):
    execute(f"{command} {', '.join(TABLES)}")


def empty_tables():
    """Leave the tables as a migration does, without rows or statistics."""
    execute(f"TRUNCATE {', '.join(TABLES)} CASCADE")
    execute("DELETE FROM pg_statistic WHERE starelid = ANY (%s::regclass[])", [TABLES])


def finish(count, **options):
    enqueue("past", count, **options)
    end("past", "done")
    assert not Ticket.objects.exclude(state="done").exists()


@needs_preparing
@tag("exhaustive")
@override_settings(ROOT_URLCONF="tests.plans.urls", NOBROKER={"VISIBILITY_TIMEOUT": HOUR})
class SuddenBacklogTests(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        if execute("SHOW is_superuser") != [("on",)] or execute(HAS_CITUS) != [(False,)]:
            self.skipTest("auto_explain needs a superuser, and the tables on this server")
        self.client.force_login(User.objects.create_superuser("root"))
        for table in TABLES:
            execute(f"ALTER TABLE {table} SET (autovacuum_enabled = false)")
            self.addCleanup(execute, f"ALTER TABLE {table} RESET (autovacuum_enabled)")
        empty_tables()
        self.addCleanup(empty_tables)
        shared_gatekeeper.cache_clear()
        self.addCleanup(shared_gatekeeper.cache_clear)
        # Otherwise, which sweeps and searches run would depend on the speed of the machine.
        self.now = clock.monotonic()
        patch_clock(self, lambda: self.now)

    def advance_clock(self, seconds):
        self.now += seconds

    def check(self, by_default=FREQUENT):
        backlog = Backlog(self.client, self.advance_clock)
        # Behind a pooler, a worker has the planner's default settings, as a site does.
        for work in (backlog.arrive, backlog.admit, backlog.work):
            self.assert_reads_at_most(by_default, work)
        with as_worker():
            self.assert_reads_at_most(FREQUENT, backlog.work)
        self.assert_reads_at_most(by_default, backlog.call)
        self.assert_reads_at_most(OCCASIONAL, backlog.throttle)
        self.assert_reads_at_most(by_default, backlog.hold)
        self.assert_reads_at_most(OCCASIONAL, backlog.resume)
        store_logs(self)
        backlog.log()
        for work in (backlog.maintain, backlog.monitor, backlog.browse, backlog.operate):
            self.assert_reads_at_most(OCCASIONAL, work)

    def assert_reads_at_most(self, most, work):
        with metered() as readings:
            work()
        excessive = {
            one.origin: f"{one.rows:,} rows: {one}"
            for one in sorted(readings, key=lambda one: one.rows)
            # Sweeps run during polls, but rest in proportion to the time that they take.
            if one.rows > (OCCASIONAL if "gates/sweeps.py" in one.origin else most)
        }
        with self.subTest(work.__name__):
            if excessive:
                self.fail("\n".join(["These statements read too much.", *excessive.values()]))

    @tag("locks")
    def test_empty_tables(self):
        analyze("VACUUM ANALYZE")
        self.check()

    @tag("locks")
    def test_only_done_jobs(self):
        finish(SIZE)
        analyze("VACUUM ANALYZE")
        self.check()

    @tag("locks")
    def test_only_tickets_of_finished_batches(self):
        for _ in range(2):
            finish(SIZE // 6, batch=Batch())
        finish(SIZE)
        analyze("VACUUM ANALYZE")
        self.check()

    @tag("locks")
    def test_many_pages_with_two_rows(self):
        finish(SIZE, batch=Batch())
        # The rows on the last pages keep VACUUM from shrinking the tables.
        enqueue("past", 2, ordered="last")
        execute("DELETE FROM nobroker_job WHERE state = 'done'")
        execute("DELETE FROM nobroker_ticket WHERE state = 'done'")
        analyze("VACUUM ANALYZE")
        # The planner believes that one ticket fills half of an index. With its default settings,
        # it may scan the tickets even for `gate = 'a'`, but it must not do so twice.
        self.check(by_default=3 * SIZE)

    @tag("locks")
    def test_tables_analyzed_empty_but_not_vacuumed(self):
        finish(100, limit=Limit(1, key="past:{number}"))
        analyze()
        execute("DELETE FROM nobroker_job")
        analyze()
        self.check()
