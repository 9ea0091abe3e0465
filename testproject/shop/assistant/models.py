from uuid import uuid4

from django.db import models


class Answer(models.Model):
    # Only those who know its address can read or stop an answer.
    id = models.UUIDField(primary_key=True, default=uuid4)
    question = models.CharField(max_length=500)
    text = models.TextField(blank=True)
    translations = models.JSONField(default=dict)

    def __str__(self):
        return self.question
