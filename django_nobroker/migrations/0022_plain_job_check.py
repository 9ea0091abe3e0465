"""On PostgreSQL, replaces the function that checks the job table with a plain constraint.

Tools that copy, empty or restore a schema often know only tables and indexes.
"""

from importlib import import_module

from django.db import migrations

from django_nobroker.sql.migrating import RepeatableMigration

NAME = "nobroker_job_valid"
TIMES = (
    "available_at, leased_at, lease_expires_at, started_at, unknown_since, created_at, finished_at"
)
# PostgreSQL parses a check again for each statement, so it has as few terms as possible. The types
# of the columns supply the other bounds. A check accepts NULL as a result.
CONDITION = f"""queue ~ '^[A-Za-z0-9_.-]+$'
  AND CASE
    WHEN finished_at IS NOT NULL
      THEN lease_expires_at IS NULL AND state = ANY ('{{done,dead,cancelled}}'::text[])
    WHEN lease_expires_at IS NOT NULL THEN state = 'leased'
    ELSE state = 'ready'
  END
  AND priority BETWEEN -100 AND 100
  AND LEAST(attempts, lease_losses) >= 0
  AND max_attempts >= 1
  AND fence BETWEEN 0 AND {2**62 - 1}
  AND snoozes BETWEEN 0 AND 2000000000
  AND progress BETWEEN '0' AND '1'
  AND LEAST({TIMES}) >= '1970-01-01 00:00+00'
  AND GREATEST({TIMES}) < '9999-12-31 00:00+00'"""
# A cloned schema may use the function of another, so the last table to give it up drops it.
UNUSED_FUNCTIONS = f"""SELECT oid::regprocedure::text FROM pg_proc
  WHERE proname = '{NAME}' AND pg_has_role(proowner, 'USAGE')
  AND has_schema_privilege(pronamespace, 'USAGE') AND NOT EXISTS (
    SELECT FROM pg_depend WHERE refclassid = 'pg_proc'::regclass AND refobjid = pg_proc.oid)"""


def use_plain_check(apps, schema_editor):
    if schema_editor.connection.vendor != "postgresql":
        return
    # NOT VALID skips the scan of existing rows, which have passed the same checks.
    schema_editor.execute(
        f'ALTER TABLE "nobroker_job" DROP CONSTRAINT IF EXISTS {NAME},'
        f" ADD CONSTRAINT {NAME} CHECK ({CONDITION}) NOT VALID"
    )
    with schema_editor.connection.cursor() as cursor:
        cursor.execute(UNUSED_FUNCTIONS)
        for (function,) in cursor.fetchall():
            schema_editor.execute(f"DROP FUNCTION IF EXISTS {function}", None)


def use_function(apps, schema_editor):
    import_module("django_nobroker.migrations.0021_job_check").combine(apps, schema_editor)


class Migration(RepeatableMigration):
    dependencies = [("nobroker", "0021_job_check")]

    operations = [migrations.RunPython(use_plain_check, use_function)]
