from django.db import models

from django_nobroker.sql.migrating import AddIndexOnline, RepeatableMigration


class Migration(RepeatableMigration):
    atomic = False

    dependencies = [("nobroker", "0029_owners_subjects_and_weights")]

    operations = [
        AddIndexOnline(
            model_name="schedule",
            index=models.Index(fields=["job_subject"], name="nobroker_schedule_subject"),
        ),
    ]
