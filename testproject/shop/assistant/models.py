from uuid import uuid4

from django.db import models
from django.utils import timezone


class Answer(models.Model):
    # Only those who know its address can read or stop an answer.
    id = models.UUIDField(primary_key=True, default=uuid4)
    question = models.CharField(max_length=500)
    text = models.TextField(blank=True)
    translations = models.JSONField(default=dict)

    def __str__(self):
        return self.question


# A row for each budget, with the time at which the tokens that were spent so far are paid off.
class Budget(models.Model):
    key = models.CharField(max_length=100, unique=True, default="all")
    free_at = models.DateTimeField(default=timezone.now)

    def __str__(self):
        return f"{self.key} is free at {self.free_at}"
