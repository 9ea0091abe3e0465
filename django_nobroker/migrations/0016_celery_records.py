from django.db import migrations, models

import django_nobroker.db.fields
from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [
        ("nobroker", "0015_messages"),
    ]

    operations = [
        migrations.CreateModel(
            name="CeleryRecord",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("kind", django_nobroker.db.fields.AsciiField(max_length=16)),
                ("key", django_nobroker.db.fields.KeyField(max_length=190)),
                ("name", django_nobroker.db.fields.KeyField(max_length=190)),
                ("value", django_nobroker.db.fields.RawTextField()),
                ("expires_at", django_nobroker.db.fields.UncheckedTimeField()),
            ],
            options={
                "db_table": "nobroker_celery",
                "default_permissions": (),
                "indexes": [models.Index(fields=["expires_at"], name="nobroker_celery_expiry")],
                "constraints": [
                    models.UniqueConstraint(
                        fields=("kind", "key", "name"), name="nobroker_celery_name"
                    )
                ],
            },
        ),
    ]
