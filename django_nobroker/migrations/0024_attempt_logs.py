from django.db import migrations, models

import django_nobroker.db.fields
from django_nobroker import sql
from django_nobroker.sql.migrating import RepeatableMigration


def tune(apps, schema_editor):
    sql.tune_vacuum(schema_editor, "nobroker_log")


class Migration(RepeatableMigration):
    dependencies = [("nobroker", "0023_task_counters")]

    operations = [
        migrations.CreateModel(
            name="AttemptLog",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("job", models.BigIntegerField()),
                ("fence", models.BigIntegerField()),
                ("attempt", models.SmallIntegerField()),
                ("leased_at", django_nobroker.db.fields.UTCDateTimeField()),
                ("payload_checksum", models.BigIntegerField(blank=True, null=True)),
                ("text", django_nobroker.db.fields.RawTextField()),
            ],
            options={
                "db_table": "nobroker_log",
                "default_permissions": (),
                "constraints": [
                    models.UniqueConstraint(fields=("job", "fence"), name="nobroker_log_run")
                ],
            },
        ),
        migrations.RunPython(tune, migrations.RunPython.noop),
    ]
