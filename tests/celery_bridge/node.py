"""An application that records the signals of its node and its processes. Only workers import it."""

import threading
from functools import partial

from celery import Celery, signals

from .project import record

app = Celery()
app.conf.update(broker_url="nobroker://")
initialized = []


def note(name, **kwargs):
    record(name)


for name in ("worker_shutting_down", "worker_shutdown", "worker_process_init"):
    getattr(signals, name).connect(partial(note, name), weak=False)


@signals.worker_init.connect
def initialize(**kwargs):
    initialized.append(True)


@signals.worker_ready.connect
def enqueue(sender, **kwargs):
    record(f"worker_ready after {len(initialized)} worker_init")
    sender.app.send_task("overrun")


@app.task(name="overrun", shared=False, time_limit=0.2)
def overrun():
    """Have the process replaced."""
    try:
        threading.Event().wait()
    finally:
        last.delay()


@app.task(name="last", shared=False)
def last():
    record(f"task after {len(initialized)} worker_init")
