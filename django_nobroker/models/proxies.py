"""Proxy models, each with its own admin entry."""

from __future__ import annotations

from django.utils.translation import gettext_lazy as _

from .job import Job
from .records import Total


class DeadLetter(Job):
    """A dead job: out of attempts, or rejected."""

    class Meta:
        proxy = True
        # Uses the Job model's permissions.
        default_permissions = ()
        verbose_name = _("dead letter")
        verbose_name_plural = _("dead letters")


class JobOverview(Total):
    """Gives the overview an entry in the admin's index, which lists only models."""

    class Meta:
        proxy = True
        default_permissions = ()
        verbose_name = _("overview")
        # Translators: The leading space sorts it first in the admin's index.
        verbose_name_plural = _(" Overview")
