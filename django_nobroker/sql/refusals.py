"""Explains why the database has refused a statement, without quoting the values of a row."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.apps import apps
from django.db import Error, IntegrityError
from django.db.models import ForeignKey

from ..exceptions import QueueError
from ..models import Job
from ..values.failures import first_line
from .codes import mysql_code, sqlstate

# A message up to its first quotation that is not the name of something in the schema.
_BEFORE_VALUE = re.compile(
    r"""(?: \b(?:column|constraint|field|function|index|key|relation|schema|table|trigger|type)
            \ ["'][\w.$-]+["']
          | n't
          | [^"']
        )*""",
    re.VERBOSE | re.IGNORECASE,
)
# MySQL names the place after the value.
_AFTER_VALUE = re.compile(r"'( for (?:key|column) [\w.`']+)(?: at row \d+)?\Z")


class JobReferenced(QueueError, IntegrityError):
    """A job cannot be deleted, because a foreign key of another table refers to it."""


def reason(error: BaseException) -> str:
    """Return the class of an error and, if it is the database's, its message without values."""
    name = type(error).__name__
    if not isinstance(error, Error) or not error.args:
        return name
    # MySQL's drivers put a code first. PostgreSQL shows the row in the lines after the first.
    message = str(error.args[-1])
    text = first_line(message)
    if (safe := _BEFORE_VALUE.match(text)) and safe[0] != text:
        place = _AFTER_VALUE.search(message)
        text = f"{safe[0]}…{place[1] if place else ''}"
    if text == "FOREIGN KEY constraint failed" and (keys := foreign_keys_to_jobs()):
        # SQLite doesn't name the table.
        text += f" in {' or '.join(sorted({key.model._meta.db_table for key in keys}))}"
    return f"{name}: {text}"


def one_line(error: BaseException) -> str:
    """Return the text of a driver's error in one line, without a full stop."""
    # PostgreSQL quotes rows and the statement in these lines.
    text = re.split(r"\n(?:DETAIL|CONTEXT|LINE \d+):", str(error))[0]
    return " ".join(text.split()).rstrip(".?! ") or type(error).__name__


def foreign_keys_to_jobs() -> list[ForeignKey[Any, Any]]:
    """Return the project's foreign keys that keep the database from deleting a job."""
    return [
        field
        for model in apps.get_models(include_auto_created=True)
        if model._meta.managed and model._meta.app_label != Job._meta.app_label
        for field in model._meta.local_fields
        if isinstance(field, ForeignKey) and _protects_jobs(field)
    ]


def _protects_jobs(field: Any) -> bool:
    target = field.remote_field.model
    is_job = isinstance(target, type) and issubclass(target, Job)
    # The database itself applies the DB_CASCADE and DB_SET_NULL of Django 6.1.
    return is_job and field.db_constraint and not hasattr(field.remote_field.on_delete, "operation")


def _is_reference(error: IntegrityError) -> bool:
    """Return whether a foreign key has refused a delete."""
    if state := sqlstate(error):
        return state in ("23001", "23503")
    if code := mysql_code(error):
        return code in (1217, 1451)
    # SQLite reports ON DELETE RESTRICT with the code of a trigger. It quotes no name.
    return "FOREIGN KEY constraint failed" in str(error)


@contextmanager
def explaining_references() -> Iterator[None]:
    """Raise JobReferenced if a foreign key refuses a delete. The block must include the commit."""
    try:
        yield
    except IntegrityError as error:
        if isinstance(error, JobReferenced) or not _is_reference(error):
            raise
        raise JobReferenced(
            f"A job cannot be deleted while another table refers to it ({reason(error)}). Remove "
            "that foreign key, and link jobs to your objects with subject= instead."
        ) from error
