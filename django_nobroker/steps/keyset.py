"""Pages through a queryset by primary key.

A row's key never changes, so no row is seen twice or skipped, whatever is written between pages.
"""

from __future__ import annotations

import json
from itertools import groupby, product
from operator import attrgetter
from types import SimpleNamespace
from typing import Any

from django.db.models import F, Manager, Model, Q, QuerySet

from .. import compat
from ..exceptions import QueueError
from ..models import Step


class Keyset:
    """The pages of a queryset. A cursor is JSON text; None stands for the start.

    Raises QueueError for a queryset that cannot be paged on the database `alias`.
    """

    # So that select_for_update() locks the rows for their chunk.
    reads_in_transaction = True
    is_async = False

    def __init__(self, queryset: QuerySet[Any] | Manager[Any], alias: str) -> None:
        queryset = queryset.all()
        _check(queryset, alias)
        self.label: str = queryset.model._meta.label
        self._fields = [_targets(field)[-1] for field in queryset.model._meta.pk_fields]
        self._names = [field.attname for field in queryset.model._meta.pk_fields]
        sign = _sign(queryset)
        self._queryset = queryset.using(alias).order_by(*(sign + name for name in self._names))
        # reverse() outlives order_by().
        is_descending = bool(sign) == queryset.query.standard_ordering
        self._after, self._before = ("lt", "gt") if is_descending else ("gt", "lt")

    def count(self) -> int:
        """Return the number of rows."""
        return self._queryset.count()

    def advance(self, step: Step, size: int) -> list[Any]:
        """Return the next rows, and move the step's cursor, which is None after the last page."""
        rows = self._remaining(step.value)
        # A query of its own, because the rows of values() need not include their keys.
        keys = rows.prefetch_related(None).values_list(*self._names)
        keys.query.select_for_update = False
        if (last := next(iter(keys[size - 1 : size]), None)) is None:
            step.value = None
            return _unique(rows)
        texts = [
            field.value_to_string(SimpleNamespace(**{field.attname: value}))
            for field, value in zip(self._fields, last, strict=True)
        ]
        step.value = json.dumps([self.label, self._after, texts])
        return _unique(rows.filter(self._compare(last, self._before, or_equal=True)))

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


def _unique(page: QuerySet[Any]) -> list[Any]:
    """Return the rows of a page without the instances that a join has repeated."""
    rows = list(page)
    if not rows or not isinstance(rows[0], Model):
        return rows
    identity = attrgetter("pk", *page.query.annotation_select, *compat.extra_names(page.query))
    return [next(copies) for _, copies in groupby(rows, identity)]


def _targets(field: Any) -> list[Any]:
    """Return a field and, if it is a relation, the fields whose value it holds."""
    return [field, *_targets(field.target_field)] if field.is_relation else [field]


def _key_spellings(model: type[Model]) -> list[list[str]]:
    """Return the lists of field names that stand for a model's primary key."""
    owners = (model, *model._meta.get_parent_list())
    names = [
        {name for one in _targets(field) if one.model in owners for name in (one.name, one.attname)}
        for field in model._meta.pk_fields
    ]
    return [["pk"], *map(list, product(*names))]


def _sign(queryset: QuerySet[Any]) -> str:
    """Return "-" if order_by() asks for descending keys. A model's default ordering is ignored."""
    ordering = compat.full_ordering(queryset.query)
    for names in _key_spellings(queryset.model):
        if ordering in (names, [*map(F, names)], [F(name).asc() for name in names]):
            return ""
        if ordering in ([f"-{name}" for name in names], [F(name).desc() for name in names]):
            return "-"
    if ordering in ([], [*queryset.model._default_manager.all().query.order_by]):
        return ""
    raise QueueError(
        f"each() cannot resume the ordering {ordering}, because rows could move past its "
        "cursor. Use order_by('pk') or order_by('-pk')."
    )


def _check(queryset: QuerySet[Any], alias: str) -> None:
    query = queryset.query
    if query.is_sliced:
        raise QueueError("each() cannot resume a sliced queryset. Limit it with filter().")
    if query.select_for_update_skip_locked:
        raise QueueError(
            "each() does not support skip_locked, because skipped rows would never be processed."
        )
    # values() may select only annotations, so values_select can be empty.
    is_grouped = (
        query.selected is not None
        and (query.distinct or isinstance(query.group_by, tuple))
        and not any({*names} <= {*query.values_select} for names in _key_spellings(queryset.model))
    )
    has_window = any(each.contains_over_clause for each in query.annotations.values())
    if query.combinator or query.distinct_fields or is_grouped or has_window:
        raise QueueError(
            "each() cannot paginate a queryset that combines, groups or ranks rows. Select the "
            "rows with filter(pk__in=...)."
        )
    # The database for writes: a router may send plain reads to a replica.
    if (database := queryset.select_for_update().db) != alias:
        raise QueueError(
            f"each() got a queryset on the database {database!r}, but the job is in {alias!r}, so "
            "the rows and the cursor cannot be committed together. Enqueue the job in the rows' "
            "database."
        )
