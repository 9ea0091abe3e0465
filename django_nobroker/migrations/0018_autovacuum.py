from django.db import migrations

from django_nobroker import sql
from django_nobroker.sql.migrating import RepeatableMigration

# The tables whose rows come and go with jobs.
TABLES = (
    "nobroker_attempt",
    "nobroker_batch",
    "nobroker_celery",
    "nobroker_key",
    "nobroker_step",
    "nobroker_ticket",
)


def tune(apps, schema_editor):
    for table in TABLES:
        sql.tune_vacuum(schema_editor, table)


class Migration(RepeatableMigration):
    dependencies = [("nobroker", "0017_keys")]

    operations = [migrations.RunPython(tune, migrations.RunPython.noop)]
