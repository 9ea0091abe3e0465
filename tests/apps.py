"""The test app: chooses the SQL before any test or worker uses it."""

import os

from django.apps import AppConfig


class TestsConfig(AppConfig):
    name = "tests"

    def ready(self):
        chosen = os.environ.get("NOBROKER_TEST_SQL")
        if chosen == "base":
            from django_nobroker import sql

            sql._DIALECTS.update(dict.fromkeys(sql._DIALECTS, sql.Dialect()))
        elif chosen == "no-returning":
            # What Django says of a MySQL server.
            from django.db.backends.mysql.features import DatabaseFeatures

            DatabaseFeatures.can_return_columns_from_insert = False
            DatabaseFeatures.can_return_rows_from_bulk_insert = False
