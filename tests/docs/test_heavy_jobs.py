"""The guide to heavy jobs, as pasted, with a stand-in for the model."""

import json
import shutil
import wave
from unittest import skipUnless

from django.test import tag

from tests.shop.media import BAD

from .pages import page
from .project import GuideTestCase

MODELS = """
from django.db import models

class Passage(models.Model):
    text = models.TextField()
    vector = models.JSONField(default=list)
"""
# It notes each load, and the size of each call.
LIBRARY = """
import os
from tests.shop.media import Model

def note(name, line):
    with open(name, "a") as file:
        file.write(f"{line}\\n")

class SentenceTransformer(Model):
    def __init__(self, name):
        super().__init__(name)
        note("loads", os.getpid())

    def encode(self, texts):
        note("calls", len(texts))
        return super().encode(texts)
"""
ADD = """
from django.db import transaction
from shop.tasks import add_passage

with transaction.atomic():
    for text in {texts!r}:
        add_passage(text)
"""
SETTINGS = """
NOBROKER["QUEUES"]["media"] = {"MAX_ATTEMPTS": 3, "BACKOFF": {"base": 0}}
"""
FILES = {"shop.models": MODELS, "sentence_transformers": LIBRARY}


class HeavyTestCase(GuideTestCase):
    def lines(self, name):
        path = self.root / name
        return path.read_text().splitlines() if path.exists() else []


@tag("any-database")
class StageTests(HeavyTestCase):
    def setUp(self):
        super().setUp()
        [commands] = page("docs/how-to/heavy-jobs.md").of("console")
        self.media, self.others = [line.split()[4:] for line in commands.text.splitlines()]

    @skipUnless(shutil.which("ffmpeg"), "needs ffmpeg")
    def test_audio_is_extracted_and_failure_leaves_no_result(self):
        self.start("heavy-jobs", until="Run another program")
        with wave.open(str(self.root / "good"), "wb") as file:
            file.setparams((1, 2, 8000, 0, "NONE", ""))
            file.writeframes(bytes(1600))
        (self.root / "bad").write_text("This is no video.")
        self.shell(
            "from shop.tasks import extract_audio\n"
            "for name in ('good', 'bad'): extract_audio.enqueue(name, f'{name}.wav')"
        )
        self.worker(*self.media)
        self.wait_for(lambda: self.states() == {"done": 1, "dead": 1})
        with wave.open(str(self.root / "good.wav")) as file:
            self.assertEqual(file.getnframes(), 800)
        self.assertEqual(self.states("last_error LIKE %s", ["%Invalid data%"]), {"dead": 1})
        self.assertFalse((self.root / "bad.wav").exists())

    def test_only_the_media_worker_loads_the_model(self):
        self.start("heavy-jobs", until="Load a model once", files=FILES)
        self.manage("nobroker_work", "--burst", *self.others)
        self.assertEqual(self.lines("loads"), [])
        self.env["LOAD_MODEL"] = "1"
        self.manage("nobroker_work", "--burst", *self.media)
        self.assertEqual(len(self.lines("loads")), 1)

    def test_each_good_item_is_embedded_despite_a_bad_one(self):
        texts = [*map(str, range(100)), BAD]
        self.start("heavy-jobs", files=FILES, settings=SETTINGS)
        self.shell(ADD.format(texts=texts))
        self.worker(*self.media)
        self.wait_for(lambda: self.states() == {"done": 100, "dead": 1})
        for text, vector in self.query("SELECT text, vector FROM shop_passage"):
            self.assertEqual(json.loads(vector), [] if text == BAD else [len(text)])
        self.assertIn("32", self.lines("calls"))
        self.assertEqual(len(self.lines("loads")), 1)
