from django.db import migrations

import django_nobroker.db.fields
from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [
        ("nobroker", "0014_progress_at"),
    ]

    operations = [
        migrations.AlterModelOptions(
            name="step",
            options={
                "default_permissions": (),
                "permissions": (("send_message", "Can send messages to jobs"),),
            },
        ),
        migrations.AlterField(
            model_name="step",
            name="kind",
            field=django_nobroker.db.fields.KeyField(
                choices=[
                    ("step", "Step"),
                    ("each", "Each"),
                    ("sleep", "Sleep"),
                    ("message", "Message"),
                ],
                max_length=10,
            ),
        ),
    ]
