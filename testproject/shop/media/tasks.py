import os
import subprocess
from contextlib import suppress
from functools import cache

from django.db import transaction

from django_nobroker import LeaseLost, Queue, task

from .models import Passage


@task(queue_name="media", timeout=3600, max_attempts=3)
def extract_audio(source, target):
    partial = f"{target}.part"
    command = ["ffmpeg", "-nostdin", "-v", "error", "-y", "-i", source, "-f", "wav", partial]
    result = subprocess.run(command, capture_output=True, text=True, errors="replace")
    if result.returncode:
        raise RuntimeError(f"ffmpeg exited with {result.returncode}: {result.stderr[-1000:]}")
    os.replace(partial, target)


@cache
def load_model():
    from sentence_transformers import SentenceTransformer

    return SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2")


def add_passage(text):
    with transaction.atomic():
        Queue("passages").enqueue(Passage.objects.create(text=text).pk)


def embed(model, queue, jobs):
    ids = [job.payload for job in jobs]
    passages = list(Passage.objects.using(queue.alias).filter(pk__in=ids))
    vectors = model.encode([passage.text for passage in passages])
    for passage, vector in zip(passages, vectors, strict=True):
        passage.vector = vector.tolist()
    with transaction.atomic():
        Passage.objects.bulk_update(passages, ["vector"])
        for job in jobs:
            queue.ack(job)


@task(queue_name="media", takes_context=True)
def embed_pending(context):
    model, queue = load_model(), Queue("passages")
    for _ in range(100):  # Then let other jobs run.
        if context.job.stopping or not (jobs := queue.lease(32, visibility_timeout=300)):
            return
        try:
            embed(model, queue, jobs)
        except Exception:
            for job in jobs:
                try:
                    embed(model, queue, [job])
                except Exception as error:
                    with suppress(LeaseLost):
                        queue.nack(job, error=error)
