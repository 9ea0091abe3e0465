from django.db import migrations

import django_nobroker.db.fields
from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [
        ("nobroker", "0005_totals"),
    ]

    # It may be null: every database adds it without reading or copying the rows.
    operations = [
        migrations.AddField(
            model_name="job",
            name="traceparent",
            field=django_nobroker.db.fields.AsciiField(blank=True, max_length=55, null=True),
        ),
    ]
