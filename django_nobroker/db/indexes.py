"""Partial indexes and constraints, with a plain index on databases that have no partial ones.

Django's own `condition` warns on MySQL (models.W037, W036), which has none.
"""

from __future__ import annotations

from typing import Any

from django.db import models
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import UniqueConstraint


class WrittenOut(models.Lookup):
    """An IN condition whose values are SQL literals instead of parameters.

    SQLite's planner uses a partial index only if the statement repeats the index's condition word
    for word.
    """

    lookup_name = "written_out"
    prepare_rhs = False

    def __init__(self, field: str, words: tuple[str, ...]) -> None:
        super().__init__(models.F(field), words)

    def as_sql(self, compiler: Any, connection: BaseDatabaseWrapper) -> Any:
        sql, params = self.process_lhs(compiler, connection)
        words = [f"'{word}'" for word in self.rhs]
        condition = f"= {words[0]}" if len(words) == 1 else f"IN ({', '.join(words)})"
        return f"{sql} {condition}", params


class PartialIndex(models.Index):
    """An index on the rows that match `where`, or a plain one on the columns of `instead`.

    An empty `instead` means no index where partial ones are missing: for few rows, an index on all
    of them is too expensive.
    """

    def __init__(
        self, *, fields: list[str], name: str, where: models.Q, instead: list[str] | None = None
    ) -> None:
        super().__init__(fields=fields, name=name)
        self.where = where
        self.instead = fields if instead is None else instead

    def create_sql(self, model: Any, schema_editor: Any, using: str = "", **kwargs: Any) -> Any:
        if schema_editor.connection.features.supports_partial_indexes:
            index = models.Index(fields=self.fields, name=self.name, condition=self.where)
        elif not self.instead:
            return _nothing(schema_editor)
        else:
            index = models.Index(fields=self.instead, name=self.name)
        return index.create_sql(model, schema_editor, using=using, **kwargs)

    def remove_sql(self, model: Any, schema_editor: Any, **kwargs: Any) -> Any:
        if not (schema_editor.connection.features.supports_partial_indexes or self.instead):
            return _nothing(schema_editor)
        return super().remove_sql(model, schema_editor, **kwargs)

    def deconstruct(self) -> Any:
        path, args, kwargs = super().deconstruct()
        kwargs["where"] = self.where
        if self.instead != self.fields:
            kwargs["instead"] = self.instead
        return path, args, kwargs


def _nothing(schema_editor: Any) -> str:
    """Return a statement without effect, since the schema editor needs one."""
    return f"SELECT 1{schema_editor.connection.features.bare_select_suffix}"


class KeyConstraint(UniqueConstraint):
    """A unique constraint that ignores rows whose last field is NULL.

    SQL's UNIQUE does that too, but a partial index also saves the entries for rows without a key.
    """

    def _partial(self, schema_editor: Any) -> UniqueConstraint | None:
        if not schema_editor.connection.features.supports_partial_indexes:
            return None
        has_key = models.Q(**{f"{self.fields[-1]}__isnull": False})
        return UniqueConstraint(fields=self.fields, name=self.name, condition=has_key)

    def constraint_sql(self, model: Any, schema_editor: Any) -> Any:
        constraint = self._partial(schema_editor)
        if constraint is None:
            return super().constraint_sql(model, schema_editor)
        return constraint.constraint_sql(model, schema_editor)

    def create_sql(self, model: Any, schema_editor: Any) -> Any:
        constraint = self._partial(schema_editor)
        if constraint is None:
            return super().create_sql(model, schema_editor)
        return constraint.create_sql(model, schema_editor)

    def remove_sql(self, model: Any, schema_editor: Any) -> Any:
        constraint = self._partial(schema_editor)
        if constraint is None:
            return super().remove_sql(model, schema_editor)
        return constraint.remove_sql(model, schema_editor)
