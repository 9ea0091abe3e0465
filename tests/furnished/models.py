from uuid import uuid4

from django.db import models


class LogLine(models.Model):
    """The test creates its table, because only the workers have this app."""

    id = models.CharField(primary_key=True, max_length=36, default=uuid4)
    message = models.TextField()

    class Meta:
        managed = False
