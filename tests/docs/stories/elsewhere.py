"""What another process does while a story's job is running."""

from contextvars import Context
from io import StringIO

from django.core.management import call_command

from django_nobroker import Job
from django_nobroker.db.clock import Ahead


def cancel(jobs):
    """Cancel from outside the running job, which would otherwise have cancelled itself."""
    Context().run(jobs.cancel)


def expire_leases():
    """Let the running jobs lose their leases, and make them due again."""
    Job.objects.filter(state="leased").update(lease_expires_at=Ahead(-60))
    call_command("nobroker", "recover", stdout=StringIO())
    Job.objects.all().run_now()
