"""The reader distinguishes scans, walks, searches and sorts, so a bad plan would be noticed."""

from django.db import connection
from django.test import TestCase, tag

from django_nobroker.models import Job

from .reading import PRIMARY, explain
from .sent import LANE
from .tables import OnTables

ALL = "SELECT id FROM nobroker_job"


class ReadingTests(OnTables, TestCase):
    rows = 1000
    analyzed = True

    def read(self, rest, params=()):
        found = explain(connection, f"{ALL} {rest}", params)
        [access] = found.accesses
        return access, found

    def test_table_scan_is_recognized(self):
        access, found = self.read("WHERE last_error = %s", ["x"])
        self.assertEqual((access.table, access.kind, access.index), ("nobroker_job", "scan", None))
        self.assertFalse(found.sorts)
        self.assertFalse(found.locks)

    def test_table_scan_under_an_alias_is_recognized(self):
        found = explain(connection, "SELECT j.id FROM nobroker_job AS j WHERE j.fence = 5", ())
        self.assertEqual([access.kind for access in found.accesses], ["scan"])

    def test_sort_is_recognized(self):
        _, found = self.read("WHERE last_error = 'x' ORDER BY payload, id")
        self.assertTrue(found.sorts)

    def test_primary_key_search_is_recognized(self):
        access, found = self.read("WHERE id = %s", [Job.objects.last().pk])
        self.assertEqual((access.kind, access.index), ("search", PRIMARY))
        self.assertFalse(found.sorts)

    def test_lane_index_search_is_recognized(self):
        access, found = self.read(
            "WHERE state = 'ready' AND queue = 'mail' AND priority = 0 AND lease_losses = 0"
            " ORDER BY available_at, id LIMIT 5"
        )
        self.assertEqual((access.kind, access.index), ("search", LANE))
        columns = [column for column in access.columns if column != "state"]
        self.assertEqual(columns, ["queue", "priority", "lease_losses"])
        self.assertFalse(found.sorts)

    def test_index_walk_is_recognized(self):
        access, _ = self.read("ORDER BY id LIMIT 5")
        if connection.vendor == "sqlite":
            # In the order of the table itself.
            self.assertEqual(access.kind, "scan")
        else:
            self.assertEqual((access.kind, access.index), ("walk", PRIMARY))

    def test_locking_statement_is_recognized(self):
        update = "UPDATE nobroker_job SET fence = 1 WHERE id = 5"
        self.assertTrue(explain(connection, update, ()).locks)

    @tag("exhaustive", "locks")
    def test_plan_tables_match_the_migrations(self):
        with connection.cursor() as cursor:
            made = connection.introspection.get_constraints(cursor, Job._meta.db_table)
        partial = connection.features.supports_partial_indexes
        names = {index.name for index in Job._meta.indexes if partial or index.instead}
        self.assertLessEqual(names | {"nobroker_job_key"}, set(made))
