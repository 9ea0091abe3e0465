"""Only `compat` imports Django's private names, so that a new Django breaks the package there."""

import ast

from django.db import models
from django.test import SimpleTestCase, tag

from tests.support.processes import ROOT

# What Django documents of the modules below `django.db.models`.
DOCUMENTED = (
    "django.db.models.expressions.RawSQL.",
    "django.db.models.functions.",
    "django.db.models.lookups.",
    "django.db.models.signals.",
)


def imported(node):
    """Yield the dotted names that a module imports when it runs."""
    match node:
        case ast.Import(names):
            yield from (alias.name for alias in names)
        case ast.ImportFrom(module, names, level=0):
            yield from (f"{module}.{alias.name}" for alias in names)
        case ast.If(test=ast.Name("TYPE_CHECKING"), orelse=statements):
            for statement in statements:
                yield from imported(statement)
        case _:
            for child in ast.iter_child_nodes(node):
                yield from imported(child)


def is_private(name):
    package, *parts = name.split(".")
    if package != "django":
        return False
    if any(part.startswith("_") for part in parts):
        return True
    is_of_orm = parts[:2] == ["db", "models"] and len(parts) > 2
    return is_of_orm and parts[2] not in models.__all__ and not f"{name}.".startswith(DOCUMENTED)


def private_names(source):
    return [name for name in imported(ast.parse(source)) if is_private(name)]


@tag("any-database")
class ImportTests(SimpleTestCase):
    def test_only_compat_imports_private_names(self):
        found = [
            f"{path.relative_to(ROOT)}: {name}"
            for path in (ROOT / "django_nobroker").rglob("*.py")
            if path.name != "compat.py" and path.parent.name != "migrations"
            for name in private_names(path.read_bytes())
        ]
        self.assertEqual(found, [], "Import these in compat.py.")

    def test_each_way_to_import_one_is_found(self):
        for source in (
            "from django.db.models.sql.where import ExtraWhere",
            "from django.db.models.expressions import Col, RawSQL",
            "from django.db.models import Q, sql",
            "import django.db.models.sql",
            "def late():\n    from django.db.transaction import _non_atomic_requests",
        ):
            with self.subTest(source):
                self.assertEqual(len(private_names(source)), 1)
