"""The database checks that commands run at startup, and their exit codes."""

from __future__ import annotations

from argparse import ArgumentParser

from django.core.management.base import CommandError
from django.db import Error, connections
from django.utils.connection import ConnectionDoesNotExist

from django_nobroker.exceptions import DatabaseNotReady
from django_nobroker.models import FORMAT_VERSION
from django_nobroker.sql import formats

BAD_USAGE = 2
NO_DATABASE = 3
NOT_MIGRATED = 4
UNKNOWN_FORMAT = 5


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
        found = formats.version(alias, newest=newest)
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


def unusable(alias: str, error: Error) -> CommandError:
    """Return the error for a database that is unusable at startup."""
    return CommandError(f"The database {alias!r} cannot be used: {error}", returncode=NO_DATABASE)
