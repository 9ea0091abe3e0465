"""Pages through a queryset by primary key.

A row's key never changes, so no row is seen twice or skipped, whatever is written between pages.
"""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any

from django.db.models import Manager, Q, QuerySet

from ..exceptions import QueueError


class Keyset:
    """The pages of a queryset. A cursor is JSON text; None stands for the start.

    Raises QueueError for a queryset that cannot be paged on the database `alias`.
    """

    def __init__(self, queryset: QuerySet[Any], alias: str) -> None:
        if not isinstance(queryset, QuerySet | Manager):
            raise QueueError(
                f"each() takes a queryset, not {type(queryset).__name__}. Call step() for each "
                "item of a list."
            )
        queryset = queryset.all()
        _check(queryset, alias)
        self.label: str = queryset.model._meta.label
        self._fields = queryset.model._meta.pk_fields
        self._names = [field.attname for field in self._fields]
        sign = self._sign(queryset)
        self._queryset = queryset.using(alias).order_by(*(sign + name for name in self._names))
        # reverse() outlives order_by().
        is_descending = bool(sign) == queryset.query.standard_ordering
        self._after, self._before = ("lt", "gt") if is_descending else ("gt", "lt")

    def count(self, cursor: str | None) -> int:
        """Return the number of rows after a cursor."""
        return self._remaining(cursor).count()

    def page(self, cursor: str | None, size: int) -> tuple[list[Any], str | None]:
        """Return the next rows and the cursor after them, which is None after the last page."""
        rows = self._remaining(cursor)
        # A query of its own, because the rows of values() need not include their keys.
        keys = list(rows.prefetch_related(None).values_list(*self._names)[size - 1 : size])
        if not keys:
            return list(rows), None
        row = SimpleNamespace(**dict(zip(self._names, keys[0], strict=True)))
        texts = [field.value_to_string(row) for field in self._fields]
        page = rows.filter(self._compare(keys[0], self._before, or_equal=True))
        return list(page), json.dumps([self.label, self._after, texts])

    def _remaining(self, cursor: str | None) -> QuerySet[Any]:
        if cursor is None:
            return self._queryset.all()
        label, after, texts = json.loads(cursor)
        if (label, after) != (self.label, self._after):
            raise QueueError(
                "each() cannot resume, because its model or direction has changed. Give the loop "
                "another name, or restart the job from the beginning."
            )
        key = [field.to_python(text) for field, text in zip(self._fields, texts, strict=True)]
        return self._queryset.filter(self._compare(key, after))

    def _compare(self, key: Any, lookup: str, *, or_equal: bool = False) -> Q:
        """Compare keys column by column: MariaDB uses no index to compare tuples."""
        *leading, (name, value) = zip(self._names, key, strict=True)
        condition = Q((f"{name}__{lookup}{'e' if or_equal else ''}", value))
        for name, value in reversed(leading):
            beyond = Q((f"{name}__{lookup}", value))
            condition = Q((f"{name}__{lookup}e", value)) & (beyond | condition)
        return condition

    def _sign(self, queryset: QuerySet[Any]) -> str:
        """Return "-" if order_by() asks for descending keys. Meta.ordering is ignored."""
        ordering = [*queryset.query.extra_order_by, *queryset.query.order_by]
        for sign in ("", "-"):
            for names in ([], ["pk"], self._names, [field.name for field in self._fields]):
                if ordering == [sign + name for name in names]:
                    return sign
        raise QueueError(
            f"each() cannot resume the ordering {ordering}, because rows could move past its "
            "cursor. Remove order_by(), or order by 'pk' or '-pk'."
        )


def _check(queryset: QuerySet[Any], alias: str) -> None:
    query = queryset.query
    if query.is_sliced:
        raise QueueError("each() cannot resume a sliced queryset. Limit it with filter().")
    is_grouped = query.values_select and (query.distinct or isinstance(query.group_by, tuple))
    has_window = any(each.contains_over_clause for each in query.annotations.values())
    if query.combinator or query.distinct_fields or is_grouped or has_window:
        raise QueueError(
            "each() cannot page a queryset that combines, groups or ranks rows. Select the rows "
            "with filter(pk__in=...)."
        )
    # The database for writes: a router may send plain reads to a replica.
    if (database := queryset.select_for_update().db) != alias:
        raise QueueError(
            f"each() got a queryset on the database {database!r}, but the job is in {alias!r}, so "
            "the rows could not commit with the cursor. Enqueue the job in the rows' database."
        )
