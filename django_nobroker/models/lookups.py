"""Lookups that refuse a value that no job can have. Their SQL is that of Django's own."""

from __future__ import annotations

from typing import Any

from django.db.models.lookups import Exact, In

from ..compat import Col
from ..exceptions import QueueError


def register(*fields: Any) -> None:
    """Add the lookups to these fields. A field subclass would be a mixed type in expressions."""
    for field in fields:
        field.register_lookup(_Exact)
        field.register_lookup(_In)


class _Checked:
    def get_prep_lookup(self: Any) -> Any:
        # An annotation may have the type of the field, but other values.
        if isinstance(self.lhs, Col):
            field, is_many = self.lhs.target, isinstance(self.rhs, (list, tuple, set, frozenset))
            for value in self.rhs if is_many else [self.rhs]:
                if advice := _advice(field, value):
                    raise QueueError(f"No job has the {field.name} {value!r:.80}. {advice}")
        return super().get_prep_lookup()  # type: ignore[misc]


class _Exact(_Checked, Exact): ...


class _In(_Checked, In): ...


def _advice(field: Any, value: Any) -> str | None:
    if isinstance(value, str):
        if field.name == "state" and value and value not in dict(field.choices):
            return (
                "Use 'ready' (also for scheduled, retrying and blocked jobs), 'leased' (running), "
                "'done', 'dead' (failed) or 'cancelled'."
            )
    elif field.name == "queue" and hasattr(value, "enqueue"):
        return "Pass the name of the queue."
    elif field.name == "error_class" and isinstance(value, type):
        return f"Pass its dotted path, '{value.__module__}.{value.__qualname__}'."
    return None
