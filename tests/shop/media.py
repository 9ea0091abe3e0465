"""A stand-in for sentence_transformers, with which no test downloads a model."""

import os
import signal
import sys
from array import array
from contextlib import contextmanager
from types import SimpleNamespace

from django.db import connection

from django_nobroker import task
from testproject.shop.media import tasks

BAD = "unreadable"


class Model:
    """Embeds a text as its length."""

    def __init__(self, name):
        self.calls = []

    def encode(self, texts):
        self.calls.append(len(texts))
        if BAD in texts:
            raise ValueError("The text is unreadable.")
        return [array("d", [len(text)]) for text in texts]


@contextmanager
def stand_in():
    # Not patch.dict(), which would also forget the modules that are imported meanwhile.
    sys.modules["sentence_transformers"] = SimpleNamespace(SentenceTransformer=Model)
    try:
        yield
    finally:
        del sys.modules["sentence_transformers"]


@task(takes_context=True, max_attempts=1)
def embed_and_die(context, write_number):
    """Run the recipe, and kill the worker between a batch's write and its commit."""
    writes = []

    def die(execute, sql, *args):
        result = execute(sql, *args)
        if sql.startswith("UPDATE") and "shop_passage" in sql:
            writes.append(sql)
            if len(writes) == write_number:
                os.kill(os.getpid(), signal.SIGKILL)
        return result

    with stand_in(), connection.execute_wrapper(die):
        tasks.embed_pending.func(context)
