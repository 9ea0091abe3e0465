"""A Celery application for tests and for the workers that they start."""

import asyncio
import os
import signal
import threading
import time
from pathlib import Path

from celery import Celery, Task
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from celery.utils.log import get_task_logger

calls = []
SCENE = os.environ.get("NOBROKER_TEST_SCENE")


def make_app(**config):
    app = Celery(set_as_current=False, fixups=[])
    results = f"file://{SCENE}" if SCENE else "cache+memory://"
    app.conf.update({"broker_url": "nobroker://", "result_backend": results, **config})
    return app


app = make_app()


def record(value):
    calls.append(value)
    if SCENE:
        with Path(SCENE, "calls").open("a") as file:
            file.write(f"{value}\n")


class Hooks(Task):
    def __call__(self, *args, **kwargs):
        record("call")
        return super().__call__(*args, **kwargs)

    def on_success(self, *args):
        record("success")

    def on_failure(self, error, *args):
        record(type(error).__name__)


@app.task(name="echo")
def echo(value):
    record(value)
    return value


@app.task(name="shop.log-in", base=Hooks)
def log_in(user, password):
    if "service is up" not in calls:
        raise ConnectionError(f"{user} cannot log in with {password}")


@app.task(name="flaky", bind=True, max_retries=2, default_retry_delay=0)
def flaky(self, failures, revoke=False):
    record(self.request.retries)
    if revoke:
        self.app.control.revoke(self.request.id)
    if self.request.retries < failures:
        raise self.retry(exc=KeyError("not yet"))


@app.task(name="refuse")
def refuse(requeue):
    raise Ignore if requeue is None else Reject("no", requeue=requeue)


@app.task(name="leave")
def leave(cancelled=False):
    raise asyncio.CancelledError if cancelled else SystemExit(1)


@app.task(name="limited", rate_limit="2/h")
def limited():
    record("limited")


@app.task(name="loop", soft_time_limit=0.2)
def loop():
    try:
        for _ in range(6000):
            time.sleep(0.01)
    except SoftTimeLimitExceeded:
        return "cleaned up"


@app.task(name="wait", bind=True)
def wait(self):
    self.app.send_task("echo", [1]).get(timeout=1)


@app.task(name="hang", base=Hooks)
def hang():
    threading.Event().wait()


@app.task(name="stubborn", base=Hooks)
def stubborn():
    signal.signal(signal.SIGINT, lambda *args: record("SIGINT"))
    record("handling")
    threading.Event().wait()


@app.task(name="complain")
def complain():
    get_task_logger(__name__).error("The shop is closed.")


@app.task(name="polite")
def polite():
    older = signal.signal(signal.SIGTERM, lambda *args: (record("SIGTERM"), older(*args)))
    record("handling")
    threading.Event().wait()


@app.task(name="spin")
def spin():
    from django_nobroker import Job

    record("spinning")
    try:
        while True:
            Job.objects.exists()
    except SoftTimeLimitExceeded:
        record("cleaned up")


@app.task(name="crash", bind=True, acks_late=True, reject_on_worker_lost=True)
def crash(self, value):
    if not Path(SCENE, self.request.id).exists():
        Path(SCENE, self.request.id).touch()
        os.kill(os.getpid(), signal.SIGKILL)
    record(value)


@app.task(name="thread")
def thread():
    asyncio.get_event_loop().run_until_complete(asyncio.sleep(0.02))
    record(threading.get_ident())


@app.task(name="meet", barrier=threading.Barrier(2), bind=True)
def meet(self):
    self.barrier.wait(30)


threaded_app = make_app(worker_pool="threads")
broken_app = make_app(imports=[f"{__package__}.needs_library"])
