import os
import time
from itertools import chain

from django.contrib.auth.models import Group
from django.template import engines
from django.utils import translation

KNOWN = [f"user{number}@example.com" for number in range(2000)]
NEW = ["new@example.com"] * 500 + KNOWN[:1]


def file_checks(run):
    uploads = Group.objects.filter(name__startswith="uploads/")
    paths = {upload.pk: str(run.scene / upload.name) for upload in uploads}
    for _ in run.rounds():
        for pk, path in paths.items():
            if not os.path.exists(path):
                Group.objects.filter(pk=pk).delete()
    return "checked"


def translations(run):
    template = engines["django"].from_string(
        "{% load i18n %}{% translate 'Yes' %} {{ price|floatformat:'2g' }} {{ key }}"
    )
    with translation.override("de"):
        for _ in run.rounds():
            lines = {template.render({"price": 1234.5, "key": run.key}) for _ in range(20)}
    return " ".join(lines)


def except_exception(run):
    for _ in run.rounds():
        try:
            time.sleep(0.02)
            Group.objects.exists()
        except Exception:
            Group.objects.get_or_create(name=f"{run.key}: the feed is broken")
    return "fetched"


def loop_ending_in_if(run):
    """A signal is handled at the backward jump, which some Pythons leave out of the `try`."""
    duplicates = set()
    with run.draft():
        draft = run.create_draft()
        try:
            for address in chain.from_iterable(NEW for _ in run.rounds()):
                if address in KNOWN:
                    duplicates.add(address)
        finally:
            draft.unlink()
    return " ".join(duplicates)
