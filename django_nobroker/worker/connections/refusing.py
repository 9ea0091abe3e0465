"""Refuses the queries of a job whose new session lacks the tenant, role or locks of its old one."""

from __future__ import annotations

from functools import partial
from typing import Any, NoReturn

from django.db import OperationalError
from django.db.backends.utils import CursorWrapper

from ...sql.statements import only_affects_session, text_of

# The methods of the drivers' cursors that send statements, apart from execute().
SENDING = ("callproc", "copy", "copy_expert", "copy_from", "copy_to", "executemany", "stream")


class RefusingCursor(CursorWrapper):
    """Lets a job reset a setting or release a lock. If that failed, finished work would repeat."""

    def __init__(self, cursor: Any, db: Any, error: str) -> None:
        super().__init__(cursor, db)
        self._error = error
        for name in SENDING:
            setattr(self, name, partial(_refuse, error))

    def execute(self, sql: Any, params: Any = None) -> Any:
        if not only_affects_session(text_of(sql, self.db.connection)):
            _refuse(self._error)
        return super().execute(sql, params)


def refuse_queries(connection: Any, error: str) -> None:
    """Make a connection's new cursors raise OperationalError with this message."""
    make_cursor = partial(RefusingCursor, db=connection, error=error)
    connection.make_cursor = connection.make_debug_cursor = make_cursor


def allow_queries(connection: Any) -> None:
    """Undo `refuse_queries`."""
    del connection.make_cursor, connection.make_debug_cursor


def _refuse(error: str, /, *args: Any, **kwargs: Any) -> NoReturn:
    raise OperationalError(error)
