"""The database checks that commands run at startup, and their exit codes."""

from __future__ import annotations

import logging
import time
from argparse import ArgumentParser
from collections.abc import Callable

from django.core.management.base import CommandError
from django.db import Error, connections
from django.utils.connection import ConnectionDoesNotExist

from django_nobroker import sql
from django_nobroker.db.clock import monotonic
from django_nobroker.exceptions import DatabaseNotReady
from django_nobroker.models import FORMAT_VERSION
from django_nobroker.sql import table_version
from django_nobroker.values.exit_codes import BAD_USAGE as BAD_USAGE
from django_nobroker.values.exit_codes import NO_DATABASE as NO_DATABASE
from django_nobroker.values.exit_codes import NOT_MIGRATED, UNKNOWN_FORMAT

from . import project_migrations

logger = logging.getLogger("django_nobroker")

# Seconds between two tries while waiting for the database.
WAIT_INTERVAL = 0.5


def add_database(parser: ArgumentParser) -> None:
    """Add the --database option."""
    parser.add_argument(
        "--database",
        metavar="ALIAS",
        help="The database alias to use. Defaults to the configured job database.",
    )


def require_database(alias: str, *, newest: bool = True) -> None:
    """Raise CommandError, with the documented exit code, unless the database is ready.

    Without `newest`, migrations of this release may be missing.
    """
    try:
        connections[alias].ensure_connection()
        found = table_version.version(alias, newest=newest)
    except DatabaseNotReady as error:
        raise CommandError(str(error), returncode=NOT_MIGRATED) from error
    except ConnectionDoesNotExist as error:
        raise CommandError(str(error), returncode=BAD_USAGE) from error
    except Error as error:
        raise unusable(alias, error) from error
    if found != FORMAT_VERSION:
        raise CommandError(
            f"The job tables have format {found}, but this release requires {FORMAT_VERSION}. "
            "Use the release that migrated them.",
            returncode=UNKNOWN_FORMAT,
        )


def wait_for_database(
    alias: str, seconds: float, on_try: Callable[[], None], *, outage: float, project: bool
) -> None:
    """Like `require_database`, but wait `seconds` for migrations, and `outage` for the server.

    With `project`, wait for the project's migrations too. If only those are missing in the end, log
    that and return, because some teams apply migrations after a deploy.
    """
    began, logged = monotonic(), set()
    while True:
        on_try()
        waited = monotonic() - began
        if error := _try_database(alias):
            limits = {NO_DATABASE: outage, NOT_MIGRATED: seconds}
            if waited >= limits.get(error.returncode, 0.0):
                raise error
            kind, reason = error.returncode, str(error)
        elif not (project and (reason := project_migrations.why_not_ready())):
            return
        elif waited >= seconds:
            logger.warning("Starting after %.0f s of waiting. %s", waited, reason)
            return
        else:
            kind = 0
        if kind not in logged:
            logged.add(kind)
            logger.warning("Waiting for the database. %s", " ".join(reason.split()))
        connections[alias].close()
        time.sleep(WAIT_INTERVAL)


def _try_database(alias: str) -> CommandError | None:
    try:
        # With a timeout, because a server that is starting may not answer at all.
        sql.open_connection(connections[alias], lambda session: None)
        require_database(alias)
    except ConnectionDoesNotExist as error:
        return CommandError(str(error), returncode=BAD_USAGE)
    except Error as error:
        return unusable(alias, error)
    except CommandError as error:
        return error
    return None


def unusable(alias: str, error: Error) -> CommandError:
    """Return the error for a database that is unusable at startup."""
    return CommandError(f"The database {alias!r} cannot be used: {error}", returncode=NO_DATABASE)
