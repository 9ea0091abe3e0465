"""Whether the suite runs on the plain ORM path (`--sql base`), or with the database's own SQL."""

from unittest import skipIf

from django.db import connection

from django_nobroker import sql

IS_PLAIN = type(sql.dialect(connection)) is sql.Dialect

needs_own_sql = skipIf(IS_PLAIN, "needs the database's own SQL")
