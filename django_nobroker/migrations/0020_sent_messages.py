from django.db import migrations, models

import django_nobroker.db.fields
from django_nobroker import sql
from django_nobroker.sql.migrating import RepeatableMigration


def tune(apps, schema_editor):
    sql.tune_vacuum(schema_editor, "nobroker_message")


class Migration(RepeatableMigration):
    dependencies = [("nobroker", "0019_ticket_queues")]

    operations = [
        migrations.CreateModel(
            name="Message",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("job", models.BigIntegerField()),
                ("name", django_nobroker.db.fields.KeyField(max_length=190)),
                ("value", django_nobroker.db.fields.RawTextField(blank=True, null=True)),
                (
                    "delivered_at",
                    django_nobroker.db.fields.UncheckedTimeField(blank=True, null=True),
                ),
            ],
            options={
                "db_table": "nobroker_message",
                "default_permissions": (),
                "indexes": [
                    models.Index(fields=["delivered_at", "job"], name="nobroker_message_delivered")
                ],
                "constraints": [
                    models.UniqueConstraint(fields=("job", "name"), name="nobroker_message_name")
                ],
            },
        ),
        migrations.AddField(
            model_name="step",
            name="checksum",
            field=django_nobroker.db.fields.AsciiField(blank=True, max_length=32, null=True),
        ),
        migrations.RunPython(tune, migrations.RunPython.noop),
    ]
