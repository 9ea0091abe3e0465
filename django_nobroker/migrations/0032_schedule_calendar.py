from django.db import migrations, models
from django.db.models import Q

from django_nobroker.db.constraints import Between, ValidName, ValidTime
from django_nobroker.db.fields import KeyField, UTCDateTimeField
from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [("nobroker", "0031_key_secret_spans")]

    operations = [
        migrations.AddField("schedule", "interval", KeyField(blank=True, max_length=64, null=True)),
        migrations.AddField("schedule", "start", UTCDateTimeField(blank=True, null=True)),
        migrations.AddField("schedule", "end", UTCDateTimeField(blank=True, null=True)),
        migrations.AddField("schedule", "catch_up", models.IntegerField(blank=True, null=True)),
        # Both checks allow 0 for `every`. They come last, so that while a row has that value,
        # undoing this migration fails before it drops a column.
        migrations.RemoveConstraint("schedule", "nobroker_schedule_timed"),
        migrations.AddConstraint(
            "schedule",
            models.CheckConstraint(
                name="nobroker_schedule_timed",
                condition=Q(every__isnull=False, cron="")
                | Q(every__isnull=False, every=0)
                | (Q(every__isnull=True) & ~Q(cron="")),
            ),
        ),
        migrations.RemoveConstraint("schedule", "nobroker_schedule_readable"),
        migrations.AddConstraint(
            "schedule",
            models.CheckConstraint(
                name="nobroker_schedule_readable",
                condition=Q(
                    ValidName("queue"),
                    Between("priority", least=-100, most=100),
                    Between("skipped", least=0, most=2147483647),
                    Q(max_attempts__isnull=True) | Q(Between("max_attempts", least=1, most=32767)),
                    Q(every__isnull=True) | Q(Between("every", least=0, most=2147483647)),
                    ValidTime("next_at"),
                    ValidTime("last_at"),
                    ValidTime("skipped_at"),
                    ValidTime("paused_at"),
                    ValidTime("start"),
                    ValidTime("end"),
                ),
            ),
        ),
    ]
