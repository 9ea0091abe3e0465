from django.db import migrations, models

import django_nobroker.db.fields
from django_nobroker import sql
from django_nobroker.sql.migrating import RepeatableMigration


def allow_wide_rows(apps, schema_editor):
    sql.dialect(schema_editor.connection).allow_wide_rows(schema_editor)


class Migration(RepeatableMigration):
    dependencies = [
        ("nobroker", "0007_charted"),
    ]

    # Nullable columns only: every database adds them without reading or copying the rows.
    operations = [
        migrations.RunPython(
            allow_wide_rows, migrations.RunPython.noop, atomic=False, hints={"model_name": "job"}
        ),
        migrations.AddField(
            model_name="job",
            name="metadata_text",
            field=django_nobroker.db.fields.RawTextField(
                blank=True, db_column="metadata", null=True
            ),
        ),
        migrations.AddField(
            model_name="job",
            name="expires_at",
            field=django_nobroker.db.fields.UncheckedTimeField(blank=True, null=True),
        ),
        migrations.AddField(
            model_name="job",
            name="gated",
            field=models.BooleanField(blank=True, null=True),
        ),
    ]
