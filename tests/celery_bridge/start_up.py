"""An application with start-up hooks and its own scheduler. Only workers import it."""

from contextvars import ContextVar

from celery import Celery, beat, bootsteps, signals
from django.db import connection

from .project import record

app = Celery()
app.conf.update(broker_url="nobroker://", beat_scheduler=f"{__name__}:Once")
region = ContextVar("region", default=None)


class Step(bootsteps.StartStopStep):
    def start(self, parent):
        connection.ensure_connection()
        record("step started")

    def stop(self, parent):
        record("step stopped")


class Once(beat.Scheduler):
    def setup_schedule(self):
        report.delay()


@signals.worker_process_init.connect
def set_region(**kwargs):
    # Celery's Django fixup would have closed the socket.
    region.set("eu" if connection.is_usable() else "disconnected")


@app.task(name="report", shared=False)
def report():
    record(region.get())


app.steps["worker"].add(Step)
