"""Indexes that cover only the rows they are for, where the database can."""

from django.db import connection, models
from django.db.migrations.writer import MigrationWriter
from django.test import SimpleTestCase, TransactionTestCase, tag

from django_nobroker.db.indexes import KeyConstraint, PartialIndex
from django_nobroker.models import Job

INDEX = PartialIndex(
    fields=["queue"], name="x", where=models.Q(state="ready"), instead=["state", "queue"]
)


def collected(*calls):
    """Return what the schema editor would run, without running it."""
    with connection.constraint_checks_disabled(), connection.schema_editor(True) as editor:
        for name, *args in calls:
            getattr(editor, name)(*args)
    return [str(statement) for statement in editor.collected_sql]


class DeconstructionTests(SimpleTestCase):
    def test_index_survives_deconstruction(self):
        path, args, kwargs = INDEX.deconstruct()
        again = PartialIndex(*args, **kwargs)
        self.assertEqual(path, "django_nobroker.db.indexes.PartialIndex")
        self.assertEqual(again.deconstruct(), INDEX.deconstruct())
        text, imports = MigrationWriter.serialize(INDEX)
        self.assertIn("instead=", text)
        self.assertIn("import django_nobroker.db.indexes", imports)

    def test_constraint_survives_deconstruction(self):
        constraint = KeyConstraint(fields=["queue", "job_id"], name="x")
        path, args, kwargs = constraint.deconstruct()
        self.assertEqual(path, "django_nobroker.db.indexes.KeyConstraint")
        self.assertEqual(KeyConstraint(*args, **kwargs), constraint)


class SchemaTests(TransactionTestCase):
    def test_index_is_partial_where_supported(self):
        [statement] = collected(("add_index", Job, INDEX))
        if connection.features.supports_partial_indexes:
            self.assertRegex(statement, r"\(.queue.\) WHERE .state. = 'ready'")
        else:
            self.assertRegex(statement, r"\(.state., .queue.\)")

    def test_index_without_a_fallback_is_skipped_where_unsupported(self):
        index = PartialIndex(fields=["queue"], name="x", where=models.Q(state="dead"), instead=[])
        statements = collected(("add_index", Job, index), ("remove_index", Job, index))
        is_made = connection.features.supports_partial_indexes
        self.assertEqual("INDEX" in statements[0], is_made)
        self.assertEqual("INDEX" in statements[1], is_made)

    def test_key_constraint_can_be_dropped_and_recreated(self):
        [key] = [each for each in Job._meta.constraints if each.name == "nobroker_job_key"]
        statements = collected(("remove_constraint", Job, key), ("add_constraint", Job, key))
        made = [each for each in statements if "nobroker_job_key" in each][-1]
        self.assertIn("UNIQUE", made)
        if connection.features.supports_partial_indexes:
            self.assertRegex(made, "WHERE .job_id. IS NOT NULL")

    @tag("exhaustive")
    def test_all_named_indexes_exist(self):
        with connection.cursor() as cursor:
            found = connection.introspection.get_constraints(cursor, Job._meta.db_table)
        partial = connection.features.supports_partial_indexes
        wanted = {index.name for index in Job._meta.indexes if partial or index.instead}
        wanted.add("nobroker_job_key")
        self.assertLessEqual(wanted, set(found))
        self.assertTrue(found["nobroker_job_key"]["unique"])
