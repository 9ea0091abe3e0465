from django.db import migrations, models

from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [("nobroker", "0027_ticket_groups")]

    operations = [
        migrations.AddField(
            model_name="schedule",
            name="jitter",
            field=models.IntegerField(blank=True, null=True),
        ),
    ]
