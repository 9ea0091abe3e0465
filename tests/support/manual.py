"""Reads the names and runs the SQL of the reference."""

import inspect
import re

from django.db import connection

from tests.docs.pages import page, pages


def public(cls):
    """Return the names of a class and of its bases in the package."""
    found = [vars(base) for base in cls.__mro__ if base.__module__.startswith("django_nobroker")]
    return {name for names in found for name in names if not name.startswith("_")}


def errors_in(module):
    return {
        name
        for name, value in vars(module).items()
        if inspect.isclass(value) and value.__module__ == module.__name__ and name[0] != "_"
    }


PARAMETER = re.compile(r"(?<![\w:]):([a-z_]+)\b")


def blocks(vendor):
    """Return {step: SQL} for one database; pages have no two steps of the same name."""
    found = {}
    for one in pages():
        for block in one.of("sql"):
            where, step = block.marks
            if where in ("all", vendor):
                found[step] = for_database(block.text, vendor)
    return found


def for_database(text, vendor):
    """Adapt a statement as the page tells its reader to."""
    rows = page("docs/reference/sql-format.md").section("Times").split("\n")
    [row] = [row for row in rows if row.lower().startswith(f"| {vendor}")]
    now, later = re.findall("`(.+?)`", row)
    text = text.replace("<now>", now).replace("<later>", later)
    return text.replace(" FOR UPDATE SKIP LOCKED", "") if vendor == "sqlite" else text


def run(statements, values):
    """Run the statements with the parameters; return them with what the rows told, and the count.

    The first row of a result gives later statements their parameters, as a worker would.
    """
    values, changed = dict(values), []
    for statement in filter(str.strip, statements.split(";")):
        names = PARAMETER.findall(statement)
        text = PARAMETER.sub("%s", statement.replace("%", "%%"))
        with connection.cursor() as cursor:
            cursor.execute(text if names else statement, [values[n] for n in names] or None)
            if cursor.description:
                rows = cursor.fetchall()
                columns = [column[0] for column in cursor.description]
                values["rows"] = rows
                values |= dict(zip(columns, rows[0], strict=True)) if rows else {}
            elif statement.split()[0] in ("UPDATE", "INSERT"):
                changed.append(cursor.rowcount)
    return values, changed
