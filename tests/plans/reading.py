"""Reads the query plans of all databases into one form."""

import json
import re
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

from django.db import connection

from django_nobroker.models import Attempt, Job

TABLES = {model._meta.db_table: model for model in (Job, Attempt)}
PRIMARY = "PRIMARY"
PLANNED = re.compile(r"\(?\s*(SELECT|INSERT|UPDATE|DELETE|WITH)\b", re.IGNORECASE)


class Access(NamedTuple):
    """How the rows of a table are found.

    `scan` reads the whole table, `walk` an index from its one end, `search` only what the
    condition on the first columns of an index leaves.
    """

    table: str
    kind: str
    index: str | None
    # As many as the database tells; their number is what counts.
    columns: tuple[str, ...] = ()


@dataclass(frozen=True)
class Plan:
    """One statement, how it finds its rows, and whether it sorts them."""

    statement: str
    accesses: tuple[Access, ...]
    sorts: bool

    @property
    def locks(self):
        """Whether the statement locks rows that it finds."""
        return self.statement.startswith(("UPDATE", "DELETE")) or "FOR UPDATE" in self.statement

    def __str__(self):
        lines = [self.statement, *map(str, self.accesses)]
        return "\n  ".join([*lines, "sorts"] if self.sorts else lines)


def explain(connection, statement, params):
    """Return the plan of a statement, without running it."""
    prefix, read = READERS[connection.vendor]
    with connection.cursor() as cursor:
        if connection.display_name == "MySQL" and connection.mysql_version >= (8, 3):
            # MySQL 9 has another form by default.
            cursor.execute("SET explain_json_format_version = 1")
        cursor.execute(f"{prefix} {statement}", params)
        return read(statement, cursor.fetchall())


def plan(statement, accesses, sorts):
    """Return a plan that leaves out what is not a table of the queue: batches, lists of names."""
    found = tuple(access for access in accesses if access.table in TABLES)
    return Plan(" ".join(statement.split()), found, bool(sorts))


def names_in(statement):
    """Return {name: table} of what the tables of the queue are called in a statement."""
    names = {table: table for table in TABLES}
    for table, alias in re.findall(
        r'["`]?(nobroker_\w+)["`]?\s+(?:AS\s+)?["`]?(\w+)["`]?', statement
    ):
        names.setdefault(alias, table)
    return names


def from_postgresql(statement, rows):
    """Read EXPLAIN (FORMAT JSON)."""
    [[found]] = rows
    nodes = list(postgresql_nodes(found[0]["Plan"]))
    sorts = any(node["Node Type"] in {"Sort", "Incremental Sort"} for node in nodes)
    return plan(statement, filter(None, map(postgresql_access, nodes)), sorts)


def postgresql_nodes(node, table=None):
    """Yield the nodes of a plan; those of a bitmap, which have none, get their table's name."""
    table = node.setdefault("Relation Name", table)
    yield node
    for child in node.get("Plans", ()):
        yield from postgresql_nodes(child, table if "Bitmap" in node["Node Type"] else None)


def postgresql_access(node):
    """Return the access that a node is, or None."""
    kind, table = node["Node Type"], node["Relation Name"]
    if kind in {"Seq Scan", "Sample Scan"}:
        return Access(table, "scan", None)
    if kind == "ModifyTable" and node.get("Conflict Arbiter Indexes"):
        return Access(table, "search", node["Conflict Arbiter Indexes"][0])
    if "Index Name" not in node:
        return None
    name, condition = node["Index Name"], node.get("Index Cond", "")
    return Access(
        table,
        "search" if condition else "walk",
        PRIMARY if name.endswith("_pkey") else name,
        columns_of(table, re.sub(r"'(?:[^']|'')*'", "", condition)),
    )


def columns_of(table, condition):
    """Return which columns a condition is on; those it is compared with have their table's name."""
    names = {field.column for field in TABLES[table]._meta.fields} if table in TABLES else ()
    found = re.findall(r"(?<![.\w])[a-z_]+\b", condition)
    return tuple(dict.fromkeys(name for name in found if name in names))


def from_mysql(statement, rows):
    """Read EXPLAIN FORMAT=JSON, of MySQL or of MariaDB."""
    [[found]] = rows
    # MariaDB doesn't escape the strings in a condition.
    found = re.sub(
        r'(?m)(?<="attached_condition": )"(.*)"(?=,?$)', lambda m: json.dumps(m[1]), found
    )
    nodes = list(mysql_nodes(json.loads(found)))
    sorts = any("filesort" in node or node.get("using_filesort") for node in nodes)
    names = names_in(statement)
    accesses = [mysql_access(node, names) for node in nodes]
    return plan(statement, filter(None, accesses), sorts)


def mysql_nodes(value):
    """Yield all the objects in a plan, whatever they are nested in."""
    if isinstance(value, list):
        for each in value:
            yield from mysql_nodes(each)
    elif isinstance(value, dict):
        yield value
        for each in value.values():
            yield from mysql_nodes(each)


def mysql_access(node, names):
    """Return the access that an object is, or None."""
    # MySQL calls the table of an INSERT scanned.
    if "table_name" not in node or "access_type" not in node or node.get("insert"):
        return None
    kind = {"ALL": "scan", "index": "walk"}.get(node["access_type"], "search")
    if node.get("using_index_for_group_by"):
        kind = "steps"
    columns = tuple(node.get("used_key_parts", ()))
    table = names.get(node["table_name"], node["table_name"])
    return Access(table, kind, node.get("key"), columns)


def from_sqlite(statement, rows):
    """Read EXPLAIN QUERY PLAN."""
    details = [row[3] for row in rows]
    names = names_in(statement)
    accesses = [sqlite_access(detail, names) for detail in details]
    sorts = any("TEMP B-TREE" in detail and "ORDER" in detail for detail in details)
    return plan(statement, filter(None, accesses), sorts)


def sqlite_access(detail, names):
    """Return the access in a line, or None."""
    found = re.match(
        r"(?P<verb>SCAN|SEARCH) (?P<name>\w+)"
        r"(?: USING (?P<how>[A-Z ]+?)(?: (?P<index>[a-z_]\w*))?(?: \((?P<on>.*)\))?)?$",
        detail,
    )
    if found is None:
        assert not set(detail.split()[1:2]) & set(names), f"not understood: {detail}"
        return None
    table, how = names.get(found["name"], found["name"]), found["how"] or ""
    if "AUTOMATIC" in how or not how:
        # An index made for this one statement has been made of the whole table.
        return Access(table, "scan", None)
    kind = "search" if found["verb"] == "SEARCH" else "walk"
    index = PRIMARY if "PRIMARY KEY" in how else found["index"]
    return Access(table, kind, index, columns_of(table, found["on"] or ""))


READERS = {
    "postgresql": ("EXPLAIN (FORMAT JSON)", from_postgresql),
    "mysql": ("EXPLAIN FORMAT=JSON", from_mysql),
    "sqlite": ("EXPLAIN QUERY PLAN", from_sqlite),
}


class Explained:
    """An execute wrapper that keeps the plan of each statement."""

    def __init__(self, look):
        self.plans = []
        self._look = look

    def __call__(self, execute, statement, params, many, context):
        if PLANNED.match(statement) and "nobroker_" in statement:
            self.plans.append(self._look(context["connection"], statement, params))
        return execute(statement, params, many, context)


@contextmanager
def explained(look=explain):
    """Collect the plans of the statements sent in this block; there must be at least one."""
    wrapper = Explained(look)
    with connection.execute_wrapper(wrapper):
        yield wrapper.plans
    assert wrapper.plans, "nothing was sent"
