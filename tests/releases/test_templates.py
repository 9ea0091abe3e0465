"""A project's copy of a released template keeps working."""

import tempfile
from pathlib import Path

from django.conf import settings
from django.test import override_settings

from tests.admin.letters import dead
from tests.support.admin.actions import Asking

from . import extract

TEMPLATES = "django_nobroker/templates"


class CopiedTemplateTests(Asking):
    def test_confirmation_shows_its_groups_and_examples(self):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        extract("710c5d7c", folder, f"{TEMPLATES}/admin/nobroker/question.html")
        jobs = dead(11, task="shop.charge") + dead(payload_text='"order-7"')
        with override_settings(TEMPLATES=[settings.TEMPLATES[0] | {"DIRS": [folder / TEMPLATES]}]):
            question = self.ask("discard", jobs)
        self.assertRegex(question.text, "<li>.*shop.charge.*11")
        self.assertContains(question, "order-7")
