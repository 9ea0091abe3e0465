"""What `compact` does alike on every database.

Workers queue up behind a statement that waits for an exclusive lock. So each wait is short, and is
followed by a pause in which they can renew their leases.

On PostgreSQL, the job table is also reindexed concurrently if the role owns it. Sizes cover all of
the package's tables, or SQLite's file and WAL. On MySQL, they are estimates without the PROCESS
privilege. Beside a replicator such as Litestream, a SQLite file shrinks only if most of it is free.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator

from django.apps import apps

logger = logging.getLogger("django_nobroker")

TRIES = 4
# Seconds that a try waits for a lock. MySQL accepts only whole seconds.
LOCK_WAIT = 1
# Seconds between two tries.
PAUSE = 0.5


def tables() -> list[str]:
    """Return the names of the package's tables."""
    return sorted({model._meta.db_table for model in apps.get_app_config("nobroker").get_models()})


def tries() -> Iterator[None]:
    """Yield once for each try, and pause in between."""
    for number in range(TRIES):
        if number:
            time.sleep(PAUSE)
        yield


def warn_in_use(what: str) -> None:
    """Log that another session has kept space from being reclaimed."""
    logger.warning(
        "The space in %s was not reclaimed, because another transaction is open, such as that of "
        "a backup or a replicator. Run compact again when it has ended.",
        what,
    )


def warn_of_pending_checkpoint() -> None:
    """Log that a SQLite database was rewritten, but its files have not shrunk yet."""
    logger.warning(
        "The database was compacted, but another transaction is open, such as that of a backup or "
        "a replicator. The file will shrink at the first checkpoint after it has ended."
    )
