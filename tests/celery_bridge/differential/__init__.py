"""The same scenarios on a Celery worker with Redis and on the bridge; see test_differential."""
