import base64
import secrets
import uuid

from django.conf import settings
from django.db import models


def new_secret():
    return "whsec_" + base64.b64encode(secrets.token_bytes(32)).decode()


class Endpoint(models.Model):
    id = models.UUIDField(primary_key=True, default=uuid.uuid4)  # Unique across tenants.
    customer = models.ForeignKey(settings.AUTH_USER_MODEL, on_delete=models.CASCADE)
    url = models.URLField()
    secret = models.CharField(max_length=50, default=new_secret)
    enabled = models.BooleanField(default=True)
    failing_since = models.DateTimeField(null=True, blank=True)


class Message(models.Model):
    endpoint = models.ForeignKey(Endpoint, on_delete=models.CASCADE)
    uid = models.UUIDField(default=uuid.uuid4)
    body = models.TextField()
    created_at = models.DateTimeField(auto_now_add=True, db_index=True)
    delivered = models.BooleanField(default=False)
