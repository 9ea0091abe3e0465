from django.db import migrations

import django_nobroker.db.fields
from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [
        ("nobroker", "0008_job_options"),
    ]

    operations = [
        migrations.AddField(
            model_name="periodicsetting",
            name="conflict_since",
            field=django_nobroker.db.fields.UncheckedTimeField(blank=True, null=True),
        ),
        migrations.AddField(
            model_name="periodicsetting",
            name="conflict_until",
            field=django_nobroker.db.fields.UncheckedTimeField(blank=True, null=True),
        ),
        migrations.AddField(
            model_name="schedule",
            name="inherits",
            field=django_nobroker.db.fields.KeyField(blank=True, max_length=64, null=True),
        ),
    ]
