from pathlib import Path
from uuid import uuid4

from django.conf import settings
from django.core.files.storage import FileSystemStorage
from django.db import models
from django.urls import reverse
from django.utils.deconstruct import deconstructible


@deconstructible
class PrivateStorage(FileSystemStorage):
    """A folder beside MEDIA_ROOT, which no URL serves."""

    @property
    def base_location(self):
        return Path(settings.MEDIA_ROOT).parent / "private"


def upload_path(upload, name):
    """Give each upload its own folder, so that files with the same name keep that name."""
    return f"uploads/{uuid4().hex}/{name}"


class Upload(models.Model):
    Status = models.TextChoices(
        "Status", "IMPORTING REVIEW APPROVED REJECTED EXPIRED CANCELLED REFUSED STOPPED"
    )

    owner = models.ForeignKey(settings.AUTH_USER_MODEL, models.CASCADE, related_name="uploads")
    file = models.FileField(upload_to=upload_path, storage=PrivateStorage(), max_length=255)
    status = models.CharField(max_length=10, choices=Status, default=Status.IMPORTING)
    reviewer = models.ForeignKey(
        settings.AUTH_USER_MODEL, models.SET_NULL, null=True, related_name="+"
    )
    # Empty until the file has been refused, or read to its end.
    report = models.JSONField(default=dict)
    submission = models.UUIDField(null=True, unique=True, editable=False)

    class Meta:
        permissions = (("approve_upload", "Can approve uploads"),)

    def __str__(self):
        return f"upload {self.pk}"

    def get_absolute_url(self):
        return reverse("upload", args=[self.pk])

    @property
    def file_name(self):
        return Path(self.file.name).name

    @property
    def has_ended(self):
        return self.status not in (self.Status.IMPORTING, self.Status.REVIEW)


class Contact(models.Model):
    upload = models.ForeignKey(Upload, models.CASCADE, related_name="contacts")
    email = models.TextField()
    company = models.TextField(blank=True)

    def __str__(self):
        return self.email
