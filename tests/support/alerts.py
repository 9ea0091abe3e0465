"""Jobs that fail with a secret, and the settings that mail their errors."""

import django

from django_nobroker.tasks.framework import task

ADMIN = "ops@example.org" if django.VERSION >= (6, 0) else ("Ops", "ops@example.org")
MAILERS = {"default": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}}
SECRET = "correct-horse"


def leak(secret):
    member = OSError(2, "refused\x1b[2J\r", secret)
    member.add_note(f"tried {secret}")
    raise ValueError(f"bad {secret}") from ExceptionGroup(secret, [member])


def leaking_handler(job):
    leak(job.payload["token"])


@task
def leaking_task(user, password):
    leak(password)
