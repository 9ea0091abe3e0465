from django.db import migrations

import django_nobroker.db.fields
from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [
        ("nobroker", "0009_schedule_sources"),
    ]

    operations = [
        migrations.AddField(
            model_name="schedule",
            name="expires_text",
            field=django_nobroker.db.fields.KeyField(
                blank=True, db_column="expires", max_length=64, null=True
            ),
        ),
    ]
