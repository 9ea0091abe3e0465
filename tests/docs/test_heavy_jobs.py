"""The guide to heavy jobs, as pasted, with a stand-in for the model."""

import json
import shutil
import signal
import wave
from unittest import skipUnless

from django.test import tag

from tests.shop.media import BAD
from tests.support import DEADLINE

from .pages import page
from .project import GuideTestCase

MODELS = """
from django.db import models

class Passage(models.Model):
    text = models.TextField()
    vector = models.JSONField(default=list)
"""
# It notes each load and each committed item. It kills its worker between the write and the commit
# of the item "kill", and stops it at the item "deploy", each only once.
LIBRARY = """
import os, signal
from pathlib import Path
from django.db import connection, transaction
from tests.shop.media import Model

def note(name, lines):
    with open(name, "a") as file:
        file.writelines(f"{line}\\n" for line in lines)

def is_first(name, texts):
    if name not in texts or Path(name).exists():
        return False
    Path(name).touch()
    return True

class SentenceTransformer(Model):
    def __init__(self, name):
        super().__init__(name)
        note("loads", [os.getpid()])

    def encode(self, texts):
        self.texts = texts
        if self.watch not in connection.execute_wrappers:
            connection.execute_wrappers.append(self.watch)
        return super().encode(texts)

    def watch(self, execute, sql, *args):
        result = execute(sql, *args)
        if sql.startswith("UPDATE") and "shop_passage" in sql:
            transaction.on_commit(lambda: note("written", self.texts))
            for name, number in (("kill", signal.SIGKILL), ("deploy", signal.SIGTERM)):
                if is_first(name, self.texts):
                    os.kill(os.getpid(), number)
        return result
"""
ADD = """
from django.db import transaction
from shop.tasks import add_passage

with transaction.atomic():
    for text in {texts!r}:
        add_passage(text)
"""
SETTINGS = """
NOBROKER["QUEUES"]["passages"] = {"MAX_ATTEMPTS": 3, "BACKOFF": {"base": 0}}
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


@tag("faults")
class BacklogTests(HeavyTestCase):
    def test_each_good_item_is_written_once_despite_a_bad_item_a_kill_and_a_deploy(self):
        texts = [str(number) for number in range(300)]
        texts[40] = BAD
        texts[100] = "kill"
        texts[200] = "deploy"
        changes = {'"every": 5': '"every": 1'}
        self.start("heavy-jobs", files=FILES, settings=SETTINGS, changes=changes)
        self.shell(ADD.format(texts=texts))

        self.assertEqual(self.worker("--queue", "media").wait(DEADLINE), -signal.SIGKILL)
        self.assertEqual(self.items()["leased"], 32)
        self.assertEqual(len(self.lines("written")), self.items()["done"])
        self.recover()
        self.assertEqual(self.worker("--queue", "media").wait(DEADLINE), 0)
        self.assertNotIn("leased", self.items())
        self.worker("--queue", "media")
        self.wait_for(lambda: self.items() == {"done": 299, "dead": 1})

        texts.remove(BAD)
        self.wait_for(lambda: len(self.lines("written")) >= len(texts))
        self.assertCountEqual(self.lines("written"), texts)
        for text, vector in self.query("SELECT text, vector FROM shop_passage"):
            self.assertEqual(json.loads(vector), [] if text == BAD else [len(text)])
        self.assertEqual(self.states("last_error LIKE %s", [f"%{BAD}%"]), {"dead": 1})
        self.assertEqual(len(self.lines("loads")), 3)

    def items(self):
        return self.states("queue = 'passages'")
