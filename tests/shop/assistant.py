"""The shop's assistant with the real openai SDK, against a mock of the API."""

import itertools
import os
import time
from importlib import import_module
from unittest import mock

from django.test import override_settings
from django.urls import include, path

from testproject import settings as project
from testproject.demo.language_model import LanguageModel
from tests.shop.scene import PAGES


class Urls:
    @property
    def urlpatterns(self):
        return [
            path("", include("testproject.shop.urls")),
            path("assistant/", include("testproject.shop.assistant.urls")),
        ]


def endless_words(prompt):
    for number in itertools.count():
        time.sleep(0.02)
        yield f"{number} "


def open_assistant(case):
    """Give a test the assistant's pages, its `tasks`, and the mock as `model`."""
    case.model = case.enterContext(LanguageModel(seconds_per_word=0))
    api = {"LLM_URL": case.model.url, "LLM_KEY": project.LLM_KEY, "LLM_MODEL": project.LLM_MODEL}
    case.enterContext(override_settings(ROOT_URLCONF=Urls(), TEMPLATES=PAGES["TEMPLATES"], **api))
    # Imported late, because the SDK takes a second to load.
    with mock.patch.dict(os.environ, no_proxy="127.0.0.1"):
        case.tasks = import_module("testproject.shop.assistant.tasks")
    # Each worker has its own event loop, to which an open connection would be tied.
    client = case.tasks.client.with_options(
        base_url=case.model.url, default_headers={"Connection": "close"}
    )
    case.enterContext(mock.patch.object(case.tasks, "client", client))
