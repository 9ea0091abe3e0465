from django.db import migrations, models

import django_nobroker.db.clock
import django_nobroker.db.constraints
import django_nobroker.db.fields
from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [
        ("nobroker", "0003_recovery"),
    ]

    operations = [
        migrations.CreateModel(
            name="PeriodicSetting",
            fields=[
                ("id", models.SmallIntegerField(db_default=1, primary_key=True, serialize=False)),
                ("fingerprint", django_nobroker.db.fields.KeyField(max_length=64)),
                ("former", django_nobroker.db.fields.RawTextField(blank=True, null=True)),
                (
                    "held_until",
                    django_nobroker.db.fields.UTCDateTimeField(
                        db_default=django_nobroker.db.clock.Now()
                    ),
                ),
            ],
            options={
                "db_table": "nobroker_periodic",
                "default_permissions": (),
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(django_nobroker.db.constraints.ValidTime("held_until")),
                        name="nobroker_periodic_readable",
                    )
                ],
            },
        ),
        migrations.CreateModel(
            name="Schedule",
            fields=[
                (
                    "name",
                    django_nobroker.db.fields.KeyField(
                        max_length=128, primary_key=True, serialize=False
                    ),
                ),
                ("queue", django_nobroker.db.fields.KeyField(db_default="default", max_length=128)),
                (
                    "task",
                    django_nobroker.db.fields.KeyField(blank=True, db_default="", max_length=255),
                ),
                ("payload_text", django_nobroker.db.fields.RawTextField(db_column="payload")),
                ("priority", models.SmallIntegerField(db_default=0)),
                ("max_attempts", models.SmallIntegerField(blank=True, null=True)),
                ("every", models.IntegerField(blank=True, null=True)),
                (
                    "cron",
                    django_nobroker.db.fields.KeyField(blank=True, db_default="", max_length=190),
                ),
                ("timezone", django_nobroker.db.fields.KeyField(db_default="UTC", max_length=64)),
                ("overlap", models.BooleanField(db_default=False)),
                ("from_settings", models.BooleanField(db_default=False)),
                ("revision", models.BigIntegerField(db_default=0)),
                ("next_at", django_nobroker.db.fields.UTCDateTimeField(blank=True, null=True)),
                ("last_at", django_nobroker.db.fields.UTCDateTimeField(blank=True, null=True)),
                ("last_job", models.BigIntegerField(blank=True, null=True)),
                ("skipped", models.IntegerField(db_default=0)),
                ("skipped_at", django_nobroker.db.fields.UTCDateTimeField(blank=True, null=True)),
                ("skipped_for", models.BigIntegerField(blank=True, null=True)),
                ("paused_at", django_nobroker.db.fields.UTCDateTimeField(blank=True, null=True)),
                (
                    "paused_by",
                    django_nobroker.db.fields.KeyField(blank=True, db_default="", max_length=190),
                ),
            ],
            options={
                "verbose_name": "periodic job",
                "verbose_name_plural": "periodic jobs",
                "db_table": "nobroker_schedule",
                "permissions": (
                    ("pause_schedule", "Can pause and resume periodic jobs"),
                    ("run_schedule", "Can run periodic jobs now"),
                ),
                "default_permissions": ("add", "change", "delete"),
                "indexes": [models.Index(fields=["next_at"], name="nobroker_schedule_next")],
                "constraints": [
                    models.CheckConstraint(
                        condition=models.Q(
                            django_nobroker.db.constraints.ValidName("queue"),
                            django_nobroker.db.constraints.Between(
                                "priority", least=-100, most=100
                            ),
                            django_nobroker.db.constraints.Between(
                                "skipped", least=0, most=2147483647
                            ),
                            models.Q(
                                ("max_attempts__isnull", True),
                                django_nobroker.db.constraints.Between(
                                    "max_attempts", least=1, most=32767
                                ),
                                _connector="OR",
                            ),
                            models.Q(
                                ("every__isnull", True),
                                django_nobroker.db.constraints.Between(
                                    "every", least=1, most=2147483647
                                ),
                                _connector="OR",
                            ),
                            django_nobroker.db.constraints.ValidTime("next_at"),
                            django_nobroker.db.constraints.ValidTime("last_at"),
                            django_nobroker.db.constraints.ValidTime("skipped_at"),
                            django_nobroker.db.constraints.ValidTime("paused_at"),
                        ),
                        name="nobroker_schedule_readable",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(
                            models.Q(("cron", ""), ("every__isnull", False)),
                            models.Q(
                                ("every__isnull", True), models.Q(("cron", ""), _negated=True)
                            ),
                            _connector="OR",
                        ),
                        name="nobroker_schedule_timed",
                    ),
                ],
            },
        ),
    ]
