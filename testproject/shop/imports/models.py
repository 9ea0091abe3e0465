from django.conf import settings
from django.db import models


class Upload(models.Model):
    Status = models.TextChoices("Status", "IMPORTING REVIEW APPROVED REJECTED EXPIRED CANCELLED")

    owner = models.ForeignKey(settings.AUTH_USER_MODEL, models.CASCADE, related_name="uploads")
    file = models.FileField(upload_to="uploads/")
    status = models.CharField(max_length=10, choices=Status, default=Status.IMPORTING)
    reviewer = models.ForeignKey(
        settings.AUTH_USER_MODEL, models.SET_NULL, null=True, related_name="+"
    )

    class Meta:
        permissions = (("approve_upload", "Can approve uploads"),)

    def __str__(self):
        return f"upload {self.pk}"


class Contact(models.Model):
    upload = models.ForeignKey(Upload, models.CASCADE, related_name="contacts")
    email = models.TextField()
    company = models.TextField(blank=True)

    def __str__(self):
        return self.email
