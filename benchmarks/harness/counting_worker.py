"""A worker that counts the statements it sends, by what they are for.

    python -m benchmarks.harness.counting_worker FILE [options of nobroker_work]

FILE is written when the worker ends: JSON, {purpose: [statements, of which found nothing, rows,
most rows of one]}. The rows are those that the driver tells of, which psycopg does for every
statement.
"""

import json
import re
import sys
import threading
from pathlib import Path

import django
from django.core.management import call_command
from django.db.backends.signals import connection_created

# The first that fits. They name what of our own SQL no other statement has.
PURPOSES = {
    "look": re.compile(r"\s*WITH RECURSIVE (head|job)\b"),
    "claim": re.compile(r'\s*UPDATE "?nobroker_job"? SET .*\blease_losses = %s', re.DOTALL),
    "prune": re.compile(r'\s*DELETE FROM "?nobroker_job"?\b'),
}


class Counts:
    """An execute wrapper, for every connection that is opened."""

    def __init__(self):
        self.found = {purpose: [0, 0, 0, 0] for purpose in PURPOSES}
        self._lock = threading.Lock()

    def attach(self, *, connection, **kwargs):
        """Count what this connection executes, once, however often it connects."""
        if self not in connection.execute_wrappers:
            connection.execute_wrappers.append(self)

    def __call__(self, execute, sql, params, many, context):
        result = execute(sql, params, many, context)
        purpose = next((name for name, form in PURPOSES.items() if form.match(sql)), None)
        if purpose:
            rows = max(0, context["cursor"].rowcount)
            with self._lock:
                counted = self.found[purpose]
                counted[0] += 1
                counted[1] += rows == 0
                counted[2] += rows
                counted[3] = max(counted[3], rows)
        return result


def main():
    """Work until told to stop, then write what was counted."""
    file, *arguments = sys.argv[1:]
    django.setup()
    counts = Counts()
    connection_created.connect(counts.attach)
    try:
        call_command("nobroker_work", *arguments)
    finally:
        Path(file).write_text(json.dumps(counts.found))


if __name__ == "__main__":
    main()
