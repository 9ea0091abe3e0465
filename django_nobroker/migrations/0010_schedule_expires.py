from django.db import migrations

import django_nobroker.fields


class Migration(migrations.Migration):
    dependencies = [
        ("nobroker", "0009_schedule_sources"),
    ]

    operations = [
        migrations.AddField(
            model_name="schedule",
            name="expires_text",
            field=django_nobroker.fields.KeyField(
                blank=True, db_column="expires", max_length=64, null=True
            ),
        ),
    ]
