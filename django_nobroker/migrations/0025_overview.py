from django.db import migrations

from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [
        ("nobroker", "0024_attempt_logs"),
    ]

    operations = [
        migrations.CreateModel(
            name="JobOverview",
            fields=[],
            options={
                "verbose_name": "overview",
                "verbose_name_plural": " Overview",
                "proxy": True,
                "default_permissions": (),
                "indexes": [],
                "constraints": [],
            },
            bases=("nobroker.total",),
        ),
    ]
