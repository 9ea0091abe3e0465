"""Tells the operator, when a worker starts, that it may need more connections than there are."""

from __future__ import annotations

import logging
from contextlib import suppress

from django.db import Error
from django.db.backends.base.base import BaseDatabaseWrapper

from ... import sql
from ..host import Host
from ..options import WorkerOptions
from .shared.sharing import place_limit

logger = logging.getLogger("django_nobroker")

# With fewer slots than this, a worker doesn't ask for the server's limit.
ASK_FROM = 10


def log_connection_needs(
    connection: BaseDatabaseWrapper, options: WorkerOptions, host: Host
) -> None:
    """Log how many sessions a worker needs, where there may be too few."""
    needed = sql.needed_sessions(options.concurrency)
    if options.shared_connections is not None:
        needed = min(needed, place_limit(options.shared_connections, is_for_log=True))
    pool_size = sql.pool_size(connection)
    if pool_size is not None and pool_size < needed:
        logger.warning(
            "This worker's handlers use up to %s connections, but the pool for the database %r "
            'allows %s, so jobs may be delayed. Set the pool\'s "max_size" option to %s, or '
            "limit the jobs' connections with --shared-connections.",
            needed,
            connection.alias,
            pool_size,
            needed,
        )
    with suppress(Error):
        # Don't connect just for this hint.
        if connection.connection is not None and sql.has_pooler(connection):
            logger.info(
                "The database %r is behind a pooler. In session mode, allow %s connections for "
                "this worker to avoid delaying jobs.",
                connection.alias,
                needed + sql.OWN,
            )
        elif pool_size is None and options.shared_connections is None and host.process_index == 0:
            _warn_of_server_limit(connection, options.concurrency, host.processes)


def _warn_of_server_limit(
    connection: BaseDatabaseWrapper, concurrency: int, processes: int
) -> None:
    dialect = sql.dialect(connection)
    if concurrency < ASK_FROM or not dialect.shares_sessions:
        return
    if connection.connection is None:
        sql.open_connection(connection, lambda driver: None)
    if sql.has_pooler(connection):
        return
    limit = dialect.connection_limit(connection)
    if limit is not None and processes * (concurrency + sql.OWN) > limit:
        logger.warning(
            "This worker runs up to %s jobs at once, but the database %r allows only %s "
            "connections. Each job that sends a query holds one, so the site may get none. Pass "
            "--shared-connections, or lower --concurrency.",
            processes * concurrency,
            connection.alias,
            limit,
        )
