from django.db import models


class Passage(models.Model):
    text = models.TextField()
    vector = models.JSONField(default=list)

    def __str__(self):
        return self.text[:60]
