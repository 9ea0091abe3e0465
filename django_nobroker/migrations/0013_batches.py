from django.db import migrations, models

import django_nobroker.db.clock
import django_nobroker.db.fields
import django_nobroker.db.indexes
from django_nobroker.sql.migrating import RepeatableMigration


def record_batches(apps, schema_editor):
    """Give the existing batches a record, dated like the first job that they still have."""
    alias = schema_editor.connection.alias
    tickets, jobs, records = (
        apps.get_model("nobroker", name).objects.using(alias)
        for name in ("Ticket", "Job", "BatchRecord")
    )
    # A range, which every database looks up in the index. ";" follows ":".
    gates = tickets.filter(gate__lt="batch;").order_by("gate").values_list("gate")
    last = "batch:"
    while chunk := list(gates.filter(gate__gt=last).annotate(models.Min("job"))[:500]):
        last = chunk[-1][0]
        firsts = jobs.filter(pk__in=[job for _, job in chunk if job])
        times = dict(firsts.values_list("pk", "created_at"))
        rows = [
            records.model(
                id=gate.removeprefix("batch:"),
                created_at=times.get(job) or django_nobroker.db.clock.Now(),
            )
            for gate, job in chunk
        ]
        records.bulk_create(rows, ignore_conflicts=True)


class Migration(RepeatableMigration):
    dependencies = [
        ("nobroker", "0012_steps"),
    ]

    operations = [
        migrations.AlterField(
            model_name="ticket",
            name="state",
            field=django_nobroker.db.fields.AsciiField(
                choices=[
                    ("idle", "Idle"),
                    ("waiting", "Waiting"),
                    ("holding", "Holding"),
                    ("passed", "Passed"),
                    ("pending", "Pending"),
                    ("done", "Done"),
                    ("dead", "Dead"),
                    ("cancelled", "Cancelled"),
                    ("skipped", "Skipped"),
                ],
                max_length=10,
            ),
        ),
        migrations.CreateModel(
            name="BatchRecord",
            fields=[
                (
                    "id",
                    django_nobroker.db.fields.KeyField(
                        max_length=32, primary_key=True, serialize=False
                    ),
                ),
                ("name", django_nobroker.db.fields.KeyField(blank=True, max_length=190)),
                (
                    "subject",
                    django_nobroker.db.fields.KeyField(blank=True, max_length=190, null=True),
                ),
                (
                    "created_at",
                    django_nobroker.db.fields.UncheckedTimeField(
                        db_default=django_nobroker.db.clock.Now()
                    ),
                ),
                ("version", models.BigIntegerField(db_default=0)),
            ],
            options={
                "verbose_name": "batch",
                "verbose_name_plural": "batches",
                "db_table": "nobroker_batch",
                "default_permissions": (),
                "indexes": [
                    models.Index(fields=["created_at", "id"], name="nobroker_batch_created"),
                    django_nobroker.db.indexes.PartialIndex(
                        fields=["subject", "created_at"],
                        name="nobroker_batch_subject",
                        where=models.Q(("subject__isnull", False)),
                    ),
                ],
            },
        ),
        migrations.RunPython(record_batches, migrations.RunPython.noop),
    ]
