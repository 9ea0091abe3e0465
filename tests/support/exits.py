"""Workers whose jobs make their processes exit."""

from contextlib import contextmanager

from django.db import connection

from tests.concurrency.stage import ProcessTestCase

ACT = "tests.concurrency.programs.lasting:act"
STARTED = "Ctrl-C stops it"


@contextmanager
def missing_table():
    """Make the database look as if it had not been migrated."""
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE nobroker_step RENAME TO missing")
        try:
            yield
        finally:
            cursor.execute("ALTER TABLE missing RENAME TO nobroker_step")


class ExitCase(ProcessTestCase):
    forks = False
    nobroker = {"MAX_ATTEMPTS": 1}

    def setUp(self):
        super().setUp()
        self.enterContext(self.settings(NOBROKER=self.nobroker))

    def work(self, *options, handler=ACT):
        return self.start("worker", "-m", "django", "nobroker_work", handler, *options)
