"""On PostgreSQL, replaces the job table's check constraints with one that has the same effect.

PostgreSQL parses every check again for each statement, but caches the body of a PL/pgSQL function.
"""

from django.db import migrations, models

from django_nobroker.sql.migrating import RepeatableMigration

NAME = "nobroker_job_valid"
TIME = "timestamptz"
COLUMNS = {
    "queue": "varchar",
    "state": "varchar",
    "priority": "smallint",
    "attempts": "smallint",
    "max_attempts": "smallint",
    "fence": "bigint",
    "lease_losses": "smallint",
    "snoozes": "integer",
    "progress": "float8",
    "available_at": TIME,
    "leased_at": TIME,
    "lease_expires_at": TIME,
    "started_at": TIME,
    "unknown_since": TIME,
    "created_at": TIME,
    "finished_at": TIME,
}
PARAMETERS = ", ".join(f"{name} {kind}" for name, kind in COLUMNS.items())
TIMES = ", ".join(name for name, kind in COLUMNS.items() if kind == TIME)
# The types of the columns supply the other bounds. A check accepts NULL as a result.
FUNCTION = f"""CREATE OR REPLACE FUNCTION {NAME}({PARAMETERS})
RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS $$ BEGIN RETURN
  queue ~ '^[A-Za-z0-9_.-]+$'
  AND CASE
    WHEN finished_at IS NOT NULL
      THEN lease_expires_at IS NULL AND state = ANY ('{{done,dead,cancelled}}')
    WHEN lease_expires_at IS NOT NULL THEN state = 'leased'
    ELSE state = 'ready'
  END
  AND priority BETWEEN -100 AND 100
  AND LEAST(attempts, lease_losses) >= 0
  AND max_attempts >= 1
  AND fence BETWEEN 0 AND {2**62 - 1}
  AND snoozes BETWEEN 0 AND 2000000000
  AND progress BETWEEN 0 AND 1
  AND LEAST({TIMES}) >= '1970-01-01 00:00+00'
  AND GREATEST({TIMES}) < '9999-12-31 00:00+00';
END $$"""


def checks_of(model):
    return [one for one in model._meta.constraints if isinstance(one, models.CheckConstraint)]


def combine(apps, schema_editor):
    if schema_editor.connection.vendor != "postgresql":
        return
    # Not through the editor: django-multitenant's splits a statement at each semicolon.
    with schema_editor.connection.cursor() as cursor:
        cursor.execute(FUNCTION)
    # Every role that writes jobs calls it, and the default privileges may have been revoked.
    schema_editor.execute(f"GRANT EXECUTE ON FUNCTION {NAME}({PARAMETERS}) TO PUBLIC")
    names = [NAME, *(check.name for check in checks_of(apps.get_model("nobroker", "Job")))]
    drops = ", ".join(f"DROP CONSTRAINT IF EXISTS {name}" for name in names)
    # NOT VALID skips the scan of existing rows, which have passed the same checks.
    schema_editor.execute(
        f'ALTER TABLE "nobroker_job" {drops},'
        f" ADD CONSTRAINT {NAME} CHECK ({NAME}({', '.join(COLUMNS)})) NOT VALID"
    )


def separate(apps, schema_editor):
    if schema_editor.connection.vendor != "postgresql":
        return
    job = apps.get_model("nobroker", "Job")
    schema_editor.execute(f'ALTER TABLE "nobroker_job" DROP CONSTRAINT IF EXISTS {NAME}')
    for check in checks_of(job):
        schema_editor.execute(f'ALTER TABLE "nobroker_job" DROP CONSTRAINT IF EXISTS {check.name}')
        # Not create_sql(), which is several statements on some third-party backends.
        definition = check.constraint_sql(job, schema_editor)
        schema_editor.execute(f'ALTER TABLE "nobroker_job" ADD {definition} NOT VALID', None)
    schema_editor.execute(f"DROP FUNCTION IF EXISTS {NAME}({PARAMETERS})")


class Migration(RepeatableMigration):
    dependencies = [("nobroker", "0020_sent_messages")]

    operations = [migrations.RunPython(combine, separate)]
