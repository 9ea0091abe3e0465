import django.db.models.deletion
from django.db import migrations, models

import django_nobroker.db.fields
from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [
        ("nobroker", "0011_gates"),
    ]

    operations = [
        migrations.CreateModel(
            name="Step",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("name", django_nobroker.db.fields.KeyField(max_length=190)),
                (
                    "kind",
                    django_nobroker.db.fields.KeyField(
                        choices=[("step", "Step"), ("each", "Each"), ("sleep", "Sleep")],
                        max_length=10,
                    ),
                ),
                ("value", django_nobroker.db.fields.RawTextField(blank=True, null=True)),
                ("fence", models.BigIntegerField(default=0)),
                ("rows_done", models.BigIntegerField(default=0)),
                ("rows_total", models.BigIntegerField(default=0)),
                ("seconds", models.FloatField(default=0.0)),
                ("wake_at", django_nobroker.db.fields.UncheckedTimeField(blank=True, null=True)),
                ("saved_at", django_nobroker.db.fields.UncheckedTimeField(blank=True, null=True)),
                (
                    "finished_at",
                    django_nobroker.db.fields.UncheckedTimeField(blank=True, null=True),
                ),
                (
                    "job",
                    models.ForeignKey(
                        db_constraint=False,
                        db_index=False,
                        on_delete=django.db.models.deletion.DO_NOTHING,
                        related_name="steps",
                        to="nobroker.job",
                    ),
                ),
            ],
            options={
                "db_table": "nobroker_step",
                "default_permissions": (),
                "constraints": [
                    models.UniqueConstraint(fields=("job", "name"), name="nobroker_step_name")
                ],
            },
        ),
    ]
