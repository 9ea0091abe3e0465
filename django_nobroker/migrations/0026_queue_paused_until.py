from django.db import migrations

import django_nobroker.db.fields
from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [("nobroker", "0025_overview")]

    operations = [
        migrations.AddField(
            model_name="queuecontrol",
            name="paused_until",
            field=django_nobroker.db.fields.UTCDateTimeField(blank=True, null=True),
        ),
    ]
