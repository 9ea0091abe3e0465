from django.db import migrations, models

from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [
        ("nobroker", "0006_traceparent"),
    ]

    operations = [
        migrations.AddField(
            model_name="workerprocess",
            name="charted",
            field=models.BigIntegerField(blank=True, null=True),
        ),
    ]
