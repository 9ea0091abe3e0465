import datetime

from django.db import migrations, models

import django_nobroker.db.fields
import django_nobroker.db.indexes
from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [
        ("nobroker", "0016_celery_records"),
    ]

    operations = [
        migrations.CreateModel(
            name="KeyControl",
            fields=[
                (
                    "gate",
                    django_nobroker.db.fields.KeyField(
                        max_length=190, primary_key=True, serialize=False
                    ),
                ),
                ("count", models.IntegerField(blank=True, null=True)),
                ("period", models.FloatField(blank=True, null=True)),
                ("newest_job", models.BigIntegerField(default=0)),
                ("used_at", django_nobroker.db.fields.UTCDateTimeField(blank=True, null=True)),
                ("override", models.IntegerField(blank=True, null=True)),
                ("paused_until", django_nobroker.db.fields.UTCDateTimeField(blank=True, null=True)),
                (
                    "paused_by",
                    django_nobroker.db.fields.KeyField(blank=True, default="", max_length=190),
                ),
            ],
            options={
                "verbose_name": "key",
                "verbose_name_plural": "keys",
                "db_table": "nobroker_key",
                "permissions": (
                    ("pause_key", "Can pause and resume keys"),
                    ("resize_key", "Can set the count of keys"),
                ),
                "default_permissions": (),
            },
        ),
        migrations.AddField(
            model_name="ticket",
            name="due_at",
            field=django_nobroker.db.fields.UTCDateTimeField(blank=True, null=True),
        ),
        migrations.AddField(
            model_name="ticket",
            name="rank",
            field=models.SmallIntegerField(db_default=0, default=0),
        ),
        migrations.AddField(
            model_name="ticket",
            name="reached_at",
            field=django_nobroker.db.fields.UTCDateTimeField(
                db_default=datetime.datetime(1970, 1, 1, 0, 0, tzinfo=datetime.UTC),
                default=datetime.datetime(1970, 1, 1, 0, 0, tzinfo=datetime.UTC),
            ),
        ),
        migrations.AlterField(
            model_name="ticket",
            name="mode",
            field=django_nobroker.db.fields.AsciiField(
                blank=True,
                choices=[
                    ("started", "Started"),
                    ("finished", "Finished"),
                    ("debounce", "Debounce"),
                    ("assume_done", "Assume Done"),
                    ("overtaken", "Overtaken"),
                ],
                max_length=12,
            ),
        ),
        migrations.AddIndex(
            model_name="ticket",
            index=django_nobroker.db.indexes.PartialIndex(
                fields=["gate", "rank", "reached_at", "job"],
                instead=["gate", "state", "rank", "reached_at", "job"],
                name="nobroker_ticket_line",
                where=models.Q(("state", "waiting")),
            ),
        ),
        migrations.AddIndex(
            model_name="keycontrol",
            index=models.Index(fields=["used_at"], name="nobroker_key_used"),
        ),
        migrations.AddIndex(
            model_name="keycontrol",
            index=django_nobroker.db.indexes.PartialIndex(
                fields=["paused_until"],
                name="nobroker_key_paused",
                where=models.Q(("paused_until__isnull", False)),
            ),
        ),
    ]
