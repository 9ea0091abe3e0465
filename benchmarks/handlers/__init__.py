"""Jobs that use the ORM, on django-nobroker, Celery and procrastinate."""
