"""Runs plain SQL, and counts the package's statements."""

import threading
from contextlib import contextmanager

from django.db import connection
from django.db.backends.signals import connection_created

from tests.support.dialects import IS_PLAIN


def execute(statement, params=None):
    """Run a statement, and return its rows."""
    with connection.cursor() as cursor:
        cursor.execute(statement, params)
        return cursor.fetchall() if cursor.description else []


def ask(statement):
    """Return the first value of a query's first row."""
    return execute(statement)[0][0]


@contextmanager
def project_default(statement):
    """Have the project set up each session with a statement."""

    def set_up(*, connection, **kwargs):
        with connection.cursor() as cursor:
            cursor.execute(statement)

    connection_created.connect(set_up)
    connection.close()
    try:
        yield
    finally:
        connection_created.disconnect(set_up)
        connection.close()


CONTROL = (
    "SAVEPOINT",
    "RELEASE",
    "ROLLBACK",
    "BEGIN",
    "COMMIT",
    "START TRANSACTION",
    "SET TRANSACTION",
)
WRITING = ("INSERT", "UPDATE", "DELETE")


class Counter:
    """An execute wrapper that records the statements of its connections."""

    def __init__(self):
        self.statements = []
        self.threads = set()
        self._lock = threading.Lock()

    def __call__(self, execute, statement, params, many, context):
        if not str(statement).lstrip().upper().startswith(CONTROL):
            with self._lock:
                self.statements.append(str(statement))
                self.threads.add(threading.get_ident())
        return execute(statement, params, many, context)

    def __len__(self):
        return len(self.statements)

    @property
    def writes(self):
        """Those that lock or change rows. How often a worker looks for jobs is a matter of time."""
        return [one for one in self.statements if any(word in one for word in WRITING)]

    def __str__(self):
        return "\n".join(statement[:160] for statement in self.statements)


@contextmanager
def counted():
    """Count the statements of this thread's connection and of all opened meanwhile."""
    counter = Counter()

    def attach(*, connection, **kwargs):
        if counter not in connection.execute_wrappers:
            connection.execute_wrappers.append(counter)

    connection_created.connect(attach)
    try:
        with connection.execute_wrapper(counter):
            yield counter
    finally:
        connection_created.disconnect(attach)


class Fast:
    """Mixin: these limits hold for the databases' own SQL, not for the plain ORM path."""

    def setUp(self):
        super().setUp()
        if IS_PLAIN:
            self.skipTest("the plain ORM path goes row by row")

    def assert_at_most(self, most, counter):
        self.assertLessEqual(len(counter), most, str(counter))
