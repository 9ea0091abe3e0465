"""The page of tables names every table, and the columns of those that other programs may use."""

from django.apps import apps
from django.db.models import CheckConstraint
from django.test import SimpleTestCase

from django_nobroker.db.fields import UncheckedTimeField

from .pages import cells, page

PAGE = "docs/reference/tables.md"


def tables():
    models = apps.get_app_config("nobroker").get_models()
    return [model for model in models if not model._meta.proxy]


def job_rows():
    section = page("docs/reference/job.md").section("Fields")
    return {name: row for row in section.split("\n") for name in cells(row)}


class TableTests(SimpleTestCase):
    def test_every_table_is_named(self):
        headings = [h.strip("`") for h in page(PAGE).headings if h.startswith("`")]
        named = headings + cells(page(PAGE).section("Other tables"))
        self.assertCountEqual(named, [model._meta.db_table for model in tables()])

    def test_every_public_column_is_described(self):
        for label in ("Attempt", "QueueControl", "Format"):
            model = apps.get_model("nobroker", label)
            meta = model._meta
            section = page(PAGE).section(f"`{meta.db_table}`")
            columns = {field.column for field in meta.concrete_fields}
            with self.subTest(table=meta.db_table):
                self.assertEqual(columns - {"id"}, set(cells(section)) - {"id"})

    def test_every_column_of_a_job_is_described(self):
        rows, fields = job_rows(), apps.get_model("nobroker", "Job")._meta.concrete_fields
        self.assertCountEqual(rows, [field.name for field in fields])
        for field in fields:
            self.assertIn(f"`{field.column}`", rows[field.name])

    def test_every_number_and_time_of_a_job_is_bounded(self):
        job = apps.get_model("nobroker", "Job")
        checks = " ".join(
            str(c.condition) for c in job._meta.constraints if isinstance(c, CheckConstraint)
        )
        for field in job._meta.concrete_fields:
            kind = field.get_internal_type()
            if isinstance(field, UncheckedTimeField):
                self.assertNotRegex(checks, rf"\b{field.name}")
            elif kind in {"SmallIntegerField", "IntegerField", "FloatField", "DateTimeField"}:
                self.assertIn(field.name, checks)

    def test_defaults_are_right(self):
        rows = job_rows()
        for field in apps.get_model("nobroker", "Job")._meta.concrete_fields:
            shown = rows[field.name].split("|")[3].strip(" `")
            default = getattr(field.db_default, "value", field.db_default)
            with self.subTest(column=field.column):
                if field.primary_key or field.column == "payload":
                    self.assertIn(shown, ("generated", "none"))
                elif field.null:
                    self.assertEqual(shown, "null")
                elif isinstance(default, str | int):
                    self.assertEqual(shown, str(default) or "empty")
                else:
                    self.assertEqual(shown, "now")
