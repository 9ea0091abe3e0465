from django.db import migrations

import django_nobroker.db.fields
from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [
        ("nobroker", "0013_batches"),
    ]

    operations = [
        migrations.AddField(
            model_name="job",
            name="progress_at",
            field=django_nobroker.db.fields.UncheckedTimeField(blank=True, null=True),
        ),
    ]
