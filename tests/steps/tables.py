"""Tables with different primary keys, created only for the tests that use them."""

import uuid

from django.apps.registry import Apps
from django.db import connection, models

# Reverse relations need an installed app.
registry = Apps(["tests.steps"])


class Counted(models.Model):
    count = models.IntegerField(default=0)

    class Meta:
        abstract = True
        apps = registry
        app_label = "steps"
        ordering = ["count"]


class Row(Counted):
    id = models.IntegerField(primary_key=True)


class UUIDRow(Counted):
    id = models.UUIDField(primary_key=True, default=uuid.uuid4)


class CompositeRow(Counted):
    pk = models.CompositePrimaryKey("shop", "at")
    shop = models.CharField(max_length=10)
    at = models.DateTimeField()


class ChildRow(Row):
    class Meta(Counted.Meta):
        pass


class OrderedManager(models.Manager):
    def get_queryset(self):
        return super().get_queryset().order_by("-count")


class Detail(Counted):
    row = models.OneToOneField(UUIDRow, models.DO_NOTHING, primary_key=True)
    owner = models.ForeignKey(Row, models.DO_NOTHING, related_name="details")

    objects = OrderedManager()


MODELS = (Row, UUIDRow, CompositeRow, ChildRow, Detail)


class Tables:
    """Mixin: creates the tables for a test class, and ten rows for each test."""

    @classmethod
    def setUpClass(cls):
        _each_table("create_model", MODELS)
        cls.addClassCleanup(_each_table, "delete_model", MODELS[::-1])
        super().setUpClass()

    def setUp(self):
        super().setUp()
        Row.objects.all().delete()
        Row.objects.bulk_create(Row(id=number) for number in range(1, 11))


def _each_table(operation, tables):
    with connection.schema_editor() as editor:
        for model in tables:
            getattr(editor, operation)(model)


def counts(model=Row):
    return list(model.objects.order_by("pk").values_list("count", flat=True))


def increment(row):
    type(row).objects.filter(pk=row.pk).update(count=models.F("count") + 1)
