from django.db import migrations, models

import django_nobroker.db.fields
from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [
        ("nobroker", "0004_periodic"),
    ]

    operations = [
        migrations.CreateModel(
            name="Total",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("queue", django_nobroker.db.fields.KeyField(max_length=128, unique=True)),
                ("done", models.BigIntegerField(db_default=0)),
                ("failed", models.BigIntegerField(db_default=0)),
                ("dead", models.BigIntegerField(db_default=0)),
                ("wait_seconds", models.FloatField(db_default=0.0)),
                ("run_seconds", models.FloatField(db_default=0.0)),
            ],
            options={
                "db_table": "nobroker_total",
                "default_permissions": (),
            },
        ),
    ]
