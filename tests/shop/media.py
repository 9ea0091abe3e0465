"""A stand-in for sentence_transformers, with which no test downloads a model."""

import sys
from array import array
from contextlib import contextmanager
from types import SimpleNamespace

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
