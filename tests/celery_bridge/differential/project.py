"""The application of both sides, for `scenarios`."""

import asyncio
import contextvars
import json
import os
import signal
import time
from functools import partial

from celery import Celery, Task, beat, bootsteps, schedules, signals
from celery.exceptions import Ignore, SoftTimeLimitExceeded
from celery.worker.control import control_command
from kombu import Exchange, Queue

from .scene import SETTINGS, note, notes, wait_for

START_SIGNALS = (
    *("import_modules", "celeryd_init", "worker_init", "after_setup_logger"),
    *("after_setup_task_logger", "celeryd_after_setup", "worker_ready"),
)

app = Celery("differential")
app.conf.update(
    **SETTINGS,
    accept_content=["json", "pickle"],
    beat_scheduler=f"{__name__}:PerTenant",
    task_queues=[
        Queue("celery"),
        Queue("mail", Exchange("mail"), "mail"),
        Queue("news", Exchange("topics", "topic"), "news.*"),
        Queue("unserved", Exchange("unserved"), "unserved"),
    ],
    task_routes={"route": "mail"},
)
region = contextvars.ContextVar("region", default=None)


def note_start(name, **kwargs):
    note("start", name)


for name in START_SIGNALS:
    getattr(signals, name).connect(partial(note_start, name), weak=False)


@signals.worker_process_init.connect
def set_region(**kwargs):
    region.set("eu")


class Step(bootsteps.StartStopStep):
    def __init__(self, parent, **kwargs):
        note("start", "step created")

    def start(self, parent):
        note("start", "step started")


class Probe(bootsteps.StartStopStep):
    requires = ("celery.worker.consumer.tasks:Tasks",)

    def start(self, consumer):
        consumer.timer.call_after(0.01, note, ("timer", "called"))


app.steps["worker"].add(Step)
app.steps["consumer"].add(Probe)


@control_command()
def greet(state, name):
    note("command", f"{state.app.main} greets {name}")


class WhenAsked(schedules.schedule):
    def is_due(self, last_run_at):
        return schedules.schedstate(bool(notes("asked")) and not notes("scheduled"), 0.2)


class PerTenant(beat.Scheduler):
    def setup_schedule(self):
        self.merge_inplace({"bill": {"task": "record", "schedule": WhenAsked(1)}})

    def apply_entry(self, entry, producer=None):
        note("scheduled")
        for tenant in "ab":
            record.delay("tenants", f"{entry.name}@{tenant}")


class Hooks(Task):
    def before_start(self, *args):
        note("hooks", "before_start")

    def on_retry(self, *args):
        note("hooks", "on_retry")

    def on_success(self, *args):
        note("hooks", "on_success")

    def on_failure(self, *args):
        note("hooks", "on_failure")

    def after_return(self, state, *args):
        note("hooks", f"after_return {state}")


def note_signal(name, sender, **kwargs):
    if sender.name == "hooked":
        note("hooks", name)


for name in ("task_prerun", "task_retry", "task_success", "task_failure", "task_postrun"):
    getattr(signals, name).connect(partial(note_signal, name), weak=False)


@app.task(name="echo")
def echo(value):
    return value


@app.task(name="add")
def add(first, second):
    return first + second


@app.task(name="record")
def record(topic, value):
    note(topic, value)


@app.task(name="fail")
def fail(*args):
    raise KeyError("no")


@app.task(name="errback")
def errback(request, error, traceback, topic):
    note(topic, type(error).__name__)


@app.task(name="hooked", base=Hooks, bind=True, max_retries=1, default_retry_delay=0)
def hooked(self):
    raise self.retry(exc=KeyError("no"))


@app.task(name="flaky", bind=True, autoretry_for=(KeyError,), default_retry_delay=0)
def flaky(self, failures):
    if self.request.retries < failures:
        raise KeyError("not yet")
    return self.request.retries


@app.task(name="describe", bind=True)
def describe(self, *args):
    request = self.request
    return {
        "headers": (request.headers or {}).get("shop"),
        "priority": request.delivery_info["priority"] or 0,
        "is_root": request.root_id == request.id,
        "limits": request.timelimit,
        "region": region.get(),
    }


@app.task(name="request", bind=True)
def show_request(self, *args, **kwargs):
    found = {name: repr(value) for name, value in vars(self.request).items()}
    found["properties"] = self.request.properties.get("shop")
    found["delivery_info"] = self.request.delivery_info["routing_key"]
    note("request", json.dumps(found))


@app.task(name="again", bind=True)
def again(self, **options):
    if not self.request.retries:
        raise self.retry(args=[], kwargs={}, countdown=0, max_retries=1, **options)
    request = self.request
    return request.delivery_info["routing_key"], request.timelimit, request.headers.get("shop")


@app.task(name="pickled", serializer="pickle")
def pickled(*args):
    return repr(args)


class Cancelled(Exception):
    pass


class Tidy(Task):
    def on_failure(self, error, task_id, args, *rest):
        record.delay(args[0], f"on_failure {type(error).__name__}")

    def after_return(self, state, value, task_id, args, *rest):
        record.delay(args[0], f"after_return {state}")


@app.task(name="build", base=Tidy)
def build(topic, name, handling):
    """Handle a signal by raising an exception, by setting a flag, or on an event loop."""
    seen = []

    def handle(number, frame):
        if handling == "raise":
            raise Cancelled
        seen.append(number)

    async def wait():
        asyncio.get_running_loop().add_signal_handler(signal.Signals[name], seen.append, 1)
        note(topic, "started")
        while not seen:  # noqa: ASYNC110
            await asyncio.sleep(0.02)

    older = signal.getsignal(signal.Signals[name])
    try:
        if handling == "loop":
            return asyncio.run(wait())
        if handling:
            signal.signal(signal.Signals[name], handle)
        note(topic, "started")
        return wait_for(lambda: seen or "go on" in notes(topic))
    finally:
        signal.signal(signal.Signals[name], older)


@app.task(name="route", bind=True)
def route(self):
    return self.request.delivery_info["routing_key"]


@app.task(name="grow", bind=True)
def grow(self):
    self.add_to_chord(echo.s(3))
    return 2


@app.task(name="replace", bind=True)
def replace(self, value):
    return self.replace(add.s(value, 1) | add.s(1))


@app.task(name="ignore")
def ignore():
    raise Ignore


@app.task(name="leave")
def leave():
    raise SystemExit(1)


@app.task(name="sleep")
def sleep(topic):
    note(topic, "started")
    try:
        time.sleep(40)
    except SoftTimeLimitExceeded:
        return "cleaned up"


@app.task(name="block")
def block(topic):
    note(topic, "started")
    wait_for(lambda: "go on" in notes(topic))
    return "finished"


@app.task(name="crash")
def crash():
    note("crash")
    if len(notes("crash")) == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    return "ran again"
