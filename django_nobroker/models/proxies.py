"""Proxy models, each with its own admin entry."""

from __future__ import annotations

from django.utils.translation import gettext_lazy as _

from .job import Job


class DeadLetter(Job):
    """A dead job: out of attempts, or rejected."""

    class Meta:
        proxy = True
        # Uses the Job model's permissions.
        default_permissions = ()
        verbose_name = _("dead letter")
        verbose_name_plural = _("dead letters")
