"""The reference's example of closing an async client, as pasted."""

from django.test import tag

from testproject.demo.language_model import LanguageModel

from .project import GuideTestCase

TASKS = """
import asyncio
from django_nobroker import task
from .clients import api, unsent

@task
async def call(url):
    client = api()
    loop = asyncio.get_running_loop()
    close = client.aclose

    async def close_and_report():
        await close()
        print("Closed on the job's loop:", asyncio.get_running_loop() is loop)

    client.aclose = close_and_report
    response = await client.post(url, json={"messages": [{"content": "Hello"}]})
    response.raise_for_status()
    for text in ("One", "Two"):
        unsent.append(client.build_request("POST", url, json={"messages": [{"content": text}]}))
"""
APPS = """
from django.apps import AppConfig

class ShopConfig(AppConfig):
    name = "shop"

    def ready(self):
        from . import clients
"""


@tag("any-database")
class ClientTests(GuideTestCase):
    def test_stopping_worker_flushes_and_closes_the_shared_client(self):
        api = self.enterContext(LanguageModel(seconds_per_word=0))
        self.start("../reference/signals", files={"shop.tasks": TASKS, "shop.apps": APPS})
        self.shell(f"from shop.tasks import call\ncall.enqueue({api.url!r})")
        worker = self.worker()
        self.wait_for(lambda: self.states() == {"done": 1})
        self.stop(worker)
        self.assertIn("Closed on the job's loop: True", self.log)
        self.assertEqual(api.prompts, ["Hello", "One", "Two"])
        self.assertNotIn("Traceback", self.log)
