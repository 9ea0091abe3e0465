from django.db import migrations

import django_nobroker.db.fields
from django_nobroker.sql.migrating import RepeatableMigration


class Migration(RepeatableMigration):
    dependencies = [("nobroker", "0030_schedule_subject_index")]

    operations = [
        migrations.AddField(
            model_name="keycontrol",
            name="secret_spans",
            field=django_nobroker.db.fields.RawTextField(blank=True, null=True),
        ),
    ]
