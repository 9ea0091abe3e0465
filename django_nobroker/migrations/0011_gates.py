from django.db import migrations, models

import django_nobroker.db.fields
import django_nobroker.db.indexes
from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [
        ("nobroker", "0010_schedule_expires"),
    ]

    operations = [
        migrations.CreateModel(
            name="GateLock",
            fields=[
                ("id", models.SmallIntegerField(primary_key=True, serialize=False)),
            ],
            options={
                "db_table": "nobroker_gate_lock",
                "default_permissions": (),
            },
        ),
        migrations.AddField(
            model_name="job",
            name="merged_into",
            field=models.BigIntegerField(blank=True, null=True),
        ),
        migrations.CreateModel(
            name="Ticket",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("job", models.BigIntegerField(blank=True, null=True)),
                ("gate", django_nobroker.db.fields.KeyField(blank=True, max_length=190)),
                (
                    "kind",
                    django_nobroker.db.fields.AsciiField(
                        choices=[
                            ("after", "After"),
                            ("after_ended", "After Ended"),
                            ("unique", "Unique"),
                            ("ordered", "Ordered"),
                            ("limit", "Limit"),
                            ("rate", "Rate"),
                            ("member", "Member"),
                            ("event", "Event"),
                        ],
                        max_length=12,
                    ),
                ),
                (
                    "state",
                    django_nobroker.db.fields.AsciiField(
                        choices=[
                            ("idle", "Idle"),
                            ("waiting", "Waiting"),
                            ("holding", "Holding"),
                            ("passed", "Passed"),
                            ("pending", "Pending"),
                            ("done", "Done"),
                            ("dead", "Dead"),
                            ("cancelled", "Cancelled"),
                        ],
                        max_length=10,
                    ),
                ),
                (
                    "mode",
                    django_nobroker.db.fields.AsciiField(
                        blank=True,
                        choices=[
                            ("started", "Started"),
                            ("finished", "Finished"),
                            ("debounce", "Debounce"),
                            ("assume_done", "Assume Done"),
                        ],
                        max_length=12,
                    ),
                ),
                ("slots", models.IntegerField(default=1)),
                ("period", models.FloatField(default=0)),
                ("deadline", django_nobroker.db.fields.UTCDateTimeField(blank=True, null=True)),
                ("check_at", django_nobroker.db.fields.UTCDateTimeField(blank=True, null=True)),
                ("result", django_nobroker.db.fields.RawTextField(blank=True, null=True)),
            ],
            options={
                "db_table": "nobroker_ticket",
                "default_permissions": (),
                "indexes": [
                    models.Index(
                        fields=["gate", "state", "job", "id"], name="nobroker_ticket_gate"
                    ),
                    models.Index(fields=["job"], name="nobroker_ticket_job"),
                    models.Index(fields=["state", "id"], name="nobroker_ticket_state"),
                    django_nobroker.db.indexes.PartialIndex(
                        fields=["check_at", "id"],
                        name="nobroker_ticket_check",
                        where=models.Q(("check_at__isnull", False)),
                    ),
                ],
            },
        ),
    ]
