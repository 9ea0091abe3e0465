"""How a worker hears notifications on PostgreSQL."""

from __future__ import annotations

import selectors
import time
from typing import Any

from ..clock import monotonic
from .session_values import asked

# The name under which sessions listen.
CHANNEL = "nobroker"


class ListeningSession:
    """A session that listens, by psycopg 3. Raises Django's database errors when it breaks."""

    # Seconds without a notification after which the server is checked.
    SILENCE = 30.0
    # Milliseconds that sent data may stay unacknowledged before the connection is closed.
    UNACKNOWLEDGED = 10_000
    UNLISTEN_TRIES = 40
    # How often two clients are compared. Most poolers give the session that was used last.
    SHARED_TRIES = 20

    def __init__(self, connection: Any) -> None:
        """Listen, unless `is_shared` turns out to be true: `connection` is another client."""
        self._errors = connection.wrap_database_errors
        with self._errors:
            params = {
                "tcp_user_timeout": self.UNACKNOWLEDGED,
                **connection.get_connection_params(),
                "autocommit": True,
            }
            # Made by Django for its own wrapper.
            params.pop("cursor_factory", None)
            self.connection = connection.Database.connect(**params)
            self.is_shared = self._is_shared(connection)
            if not self.is_shared:
                self._server = self._ask_server(f"LISTEN {CHANNEL}")
        self._selector = selectors.DefaultSelector()
        self._selector.register(self.connection.fileno(), selectors.EVENT_READ)
        self._checked_at = monotonic()

    def wait(self, seconds: float) -> list[str]:
        """Return notices as soon as there are any, and nothing after this many seconds."""
        with self._errors:
            found = self._received()
            if not found and self._selector.select(seconds):
                # Raises if the server has closed the connection.
                self.connection.pgconn.consume_input()
                found = self._received()
            if monotonic() - self._checked_at > self.SILENCE:
                self._checked_at = monotonic()
                self.connection.execute("SELECT 1")
        return found

    def unlisten(self) -> None:
        """Stop listening, also where a pooler keeps the server's session for other clients.

        Such a pooler may pass each transaction to another session, so ask until it is the one.
        """
        if self.is_shared:
            return
        with self._errors:
            for _ in range(self.UNLISTEN_TRIES):
                if self._ask_server(f"UNLISTEN {CHANNEL}") == self._server:
                    return
                time.sleep(0.05)

    def close(self) -> None:
        """End the session."""
        self._selector.close()
        self.connection.close()

    def _is_shared(self, other: Any) -> bool:
        """Return whether a pooler passes the server's session on after each transaction.

        It would go on to listen, and the notifications would pile up in the memory of other
        clients.
        """
        if self._ask_server("SELECT 1") == self.connection.info.backend_pid:
            return False
        return any(
            asked(other, "SELECT pg_backend_pid()") == self._ask_server("SELECT 1")
            for _ in range(self.SHARED_TRIES)
        )

    def _ask_server(self, statement: str) -> int:
        """Execute a statement; return which of the server's sessions did it."""
        # Sent together, the two are one transaction.
        cursor = self.connection.execute(f"{statement}; SELECT pg_backend_pid()")
        cursor.nextset()
        return int(cursor.fetchone()[0])

    def _received(self) -> list[str]:
        found = []
        while (notice := self.connection.pgconn.notifies()) is not None:
            found.append(notice.extra.decode(errors="replace"))
        return found
