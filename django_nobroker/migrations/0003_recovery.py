from django.db import migrations

import django_nobroker.db.fields
from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [
        ("nobroker", "0002_admin"),
    ]

    # Only columns that may be null: every database adds them without reading or copying the rows.
    operations = [
        migrations.AddField(
            model_name="job",
            name="expired_seen_at",
            field=django_nobroker.db.fields.UncheckedTimeField(blank=True, null=True),
        ),
        migrations.AddField(
            model_name="workerprocess",
            name="quiet_until",
            field=django_nobroker.db.fields.UncheckedTimeField(blank=True, null=True),
        ),
    ]
