from django.db import migrations

import django_nobroker.db.fields
from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [("nobroker", "0028_schedule_jitter")]

    operations = [
        migrations.AddField(
            model_name="schedule",
            name="metadata_text",
            field=django_nobroker.db.fields.RawTextField(
                blank=True, db_column="metadata", null=True
            ),
        ),
        migrations.AddField(
            model_name="schedule",
            name="job_subject",
            field=django_nobroker.db.fields.KeyField(
                blank=True, db_column="subject", max_length=190, null=True
            ),
        ),
        migrations.AddField(
            model_name="workerprocess",
            name="weights",
            field=django_nobroker.db.fields.RawTextField(blank=True, null=True),
        ),
    ]
