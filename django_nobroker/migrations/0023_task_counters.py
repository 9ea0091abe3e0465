from django.db import migrations, models

import django_nobroker.db.fields
from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [
        ("nobroker", "0022_plain_job_check"),
    ]

    operations = [
        migrations.CreateModel(
            name="TaskTotal",
            fields=[
                ("id", models.BigIntegerField(primary_key=True, serialize=False)),
                ("name", django_nobroker.db.fields.KeyField(max_length=255)),
                ("since", django_nobroker.db.fields.UTCDateTimeField()),
                ("done", models.BigIntegerField(default=0)),
                ("failed", models.BigIntegerField(default=0)),
                ("dead", models.BigIntegerField(default=0)),
                ("run_seconds", models.FloatField(default=0.0)),
            ],
            options={
                "db_table": "nobroker_task_total",
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="TaskInterval",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("task", models.BigIntegerField()),
                ("start", django_nobroker.db.fields.UTCDateTimeField()),
                ("minutes", models.SmallIntegerField()),
                ("done", models.IntegerField()),
                ("failed", models.IntegerField()),
                ("dead", models.IntegerField()),
                ("run_seconds", models.FloatField()),
                ("longest", models.FloatField()),
                ("histogram", django_nobroker.db.fields.RawTextField()),
            ],
            options={
                "db_table": "nobroker_task_interval",
                "default_permissions": (),
                "constraints": [
                    models.UniqueConstraint(
                        fields=("minutes", "start", "task"), name="nobroker_task_interval_once"
                    )
                ],
            },
        ),
    ]
