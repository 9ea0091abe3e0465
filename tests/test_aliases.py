"""Every transaction of the package names its database.

Without an alias, Django takes "default", which no test on one database can tell from the right one.
This reads the source, so it also covers lines that no test runs. `StrictRouter` checks queries.
"""

import ast

from django.test import SimpleTestCase, tag

from tests.support.processes import ROOT


def without_alias(source):
    """Return the numbers of the lines that use the default database's transaction or connection."""
    nodes = list(ast.walk(ast.parse(source)))
    explicit = [node.func for node in nodes if isinstance(node, ast.Call) and has_alias(node)]
    return [node.lineno for node in nodes if needs_alias(node) and node not in explicit]


def has_alias(call):
    given = [keyword.value for keyword in call.keywords if keyword.arg == "using"]
    return any(ast.unparse(one) not in ("None", "'default'", "DEFAULT_DB_ALIAS") for one in given)


def needs_alias(node):
    match node:
        case ast.Attribute(ast.Name("transaction") | ast.Attribute(attr="transaction"), name):
            return name.islower() and name != "non_atomic_requests" and not name.startswith("_")
        case ast.ImportFrom("django.db.transaction", names):
            return any(one.name.islower() for one in names)
        case ast.ImportFrom("django.db", names):
            return any(one.name == "connection" for one in names)
    return False


@tag("any-database")
class AliasTests(SimpleTestCase):
    def test_package_passes_an_alias_to_every_transaction_function(self):
        found = [
            f"{path.relative_to(ROOT)}:{line}"
            for path in (ROOT / "django_nobroker").rglob("*.py")
            for line in without_alias(path.read_bytes())
        ]
        self.assertEqual(found, [], "Pass using=alias.")

    def test_each_way_to_lose_the_alias_is_found(self):
        for source in (
            "with transaction.atomic(): pass",
            "@transaction.atomic\ndef write(): pass",
            "db.transaction.on_commit(notify, robust=True)",
            "transaction.set_rollback(True, using='default')",
            "from django.db.transaction import atomic",
            "from django.db import connection",
        ):
            with self.subTest(source):
                self.assertEqual(without_alias(source), [1])
