"""A session that is kept for a later job, apart from any thread's connection.

If it were closed while the database has none free, the site could take its place for good.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from django.db import connections

from ... import sql
from ...db.clock import monotonic
from .query_timeout import ping


class KeptConnection:
    """Takes the session of a Django connection, which was opened with `params`, for any thread."""

    def __init__(self, connection: Any, params: Mapping[str, Any]) -> None:
        self._params = params
        self.session = sql.session_of(connection)
        self.since = monotonic()
        self.holder: Any = connections.create_connection(connection.alias)
        self.holder.inc_thread_sharing()
        self.holder.connection, connection.connection = connection.connection, None

    def fits(self, params: Mapping[str, Any]) -> bool:
        """Return whether the session is alive, and the one that these parameters would open."""
        return self.has_params(params) and ping(self.holder)

    def has_params(self, params: Mapping[str, Any]) -> bool:
        """Return whether it was opened with these. A password may be a token for one login."""
        return {**params, "password": None} == {**self._params, "password": None}

    def detach(self) -> Any:
        """Return the driver's connection, which then belongs to the caller."""
        driver, self.holder.connection = self.holder.connection, None
        return driver

    def close(self) -> None:
        """Close the session, unless it has been detached."""
        if (driver := self.detach()) is not None:
            with suppress(Exception):
                driver.close()
