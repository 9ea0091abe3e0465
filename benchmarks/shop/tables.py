"""Saves and restores the queue's rows, which is much faster than running the jobs again."""

from django.apps import apps
from django.core.management.color import no_style
from django.db import connection, transaction

# The columns of each table, except the one that holds the tables' version.
COLUMNS = {
    model._meta.db_table: [
        connection.ops.quote_name(field.column) for field in model._meta.concrete_fields
    ]
    for model in apps.get_app_config("nobroker").get_models()
    if model._meta.db_table != "nobroker_meta" and model._meta.managed
}


def saved():
    """Return the rows of each table that has any. Jobs come first, as other rows refer to them."""
    rows = {}
    with connection.cursor() as cursor:
        for table in sorted(COLUMNS, key=lambda table: table != "nobroker_job"):
            cursor.execute(f"SELECT {', '.join(COLUMNS[table])} FROM {table}")
            if found := cursor.fetchall():
                rows[table] = found
    return rows


def restore(rows):
    """Replace the contents of the tables."""
    flush = connection.ops.sql_flush(no_style(), list(saved()), allow_cascade=True)
    connection.ops.execute_sql_flush(flush)
    with transaction.atomic(), connection.cursor() as cursor:
        for table, found in rows.items():
            columns, values = ", ".join(COLUMNS[table]), ", ".join(["%s"] * len(COLUMNS[table]))
            cursor.executemany(f"INSERT INTO {table} ({columns}) VALUES ({values})", found)
