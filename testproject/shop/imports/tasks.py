import csv
import io
import time
from datetime import timedelta

from django.core.cache import cache
from django.core.mail import mail_managers

from django_nobroker import Batch, Rate, Snooze, task
from django_nobroker.exceptions import MessageTimeout

from . import directory
from .models import Contact, Upload


def start_import(upload):
    with Batch(name="Import contacts", subject=upload) as batch:
        read_file.using(batch=batch).enqueue(upload.pk)
        review.using(after=batch, subject=upload).enqueue(upload.pk)


@task(takes_context=True, dead_on=(KeyError, UnicodeError, csv.Error))
def read_file(context, upload_id):
    job, upload = context.job, Upload.objects.get(pk=upload_id)
    file = io.TextIOWrapper(upload.file.open(), encoding="utf-8-sig", newline="")
    with file, job.each(csv.DictReader(file, restval=""), 100, name="rows") as rows:
        for row in rows:
            contact = upload.contacts.create(email=row["email"])
            enrich.using(batch=job.batch).enqueue(contact.pk)


@task(rate=Rate(10, per=1, key="directory"), max_attempts=3)
def enrich(contact_id):
    contact = Contact.objects.get(pk=contact_id)
    try:
        contact.company = directory.find_company(contact.email)
    except directory.TooManyRequests as error:
        # The health check doesn't notice snoozes, so fail after ten minutes without a success.
        if time.time() - cache.get_or_set("directory-429", time.time(), None) > 600:
            raise
        raise Snooze(error.retry_after, pause="directory") from None
    cache.delete("directory-429")
    contact.save(update_fields=["company"])


@task(takes_context=True)
def review(context, upload_id):
    job, upload = context.job, Upload.objects.get(pk=upload_id)
    job.step("report", send_report, upload)
    try:
        approved = job.receive("approval", timeout=timedelta(days=7))
        status = Upload.Status.APPROVED if approved is True else Upload.Status.REJECTED
    except MessageTimeout:
        status = Upload.Status.EXPIRED
    job.step("close", set_status, upload, status)


def send_report(upload):
    found = upload.contacts.exclude(company="").count()
    text = f"Found the company of {found} of {upload.contacts.count()} contacts."
    upload.owner.email_user("Your import is ready", text)
    mail_managers(f"Please review {upload}", text)
    set_status(upload, Upload.Status.REVIEW)


def set_status(upload, status):
    upload.status = status
    upload.save(update_fields=["status"])
