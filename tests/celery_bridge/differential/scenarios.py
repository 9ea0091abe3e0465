"""What a program can observe of each feature. The arguments are the command of the worker."""

import json
import sys
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import UUID

import django
from celery import VERSION, chord, group
from django.db import transaction

from . import project as tasks
from .project import add, app, echo, fail, record
from .running import outcome, run, scenario
from .scene import NOTES, note, notes, wait_for

LATER = datetime(2100, 1, 1, tzinfo=UTC)


def drain():
    """Wait until the worker has passed everything that is due in the default queue."""
    outcome(echo.delay(0))


def before_the_worker_starts():
    for priority in (3, 9, 6):
        record.apply_async(["priority", priority], priority=priority)


@scenario("`priority`", celery=["3", "6", "9"], bridge=["9", "6", "3"])
def priority():
    wait_for(lambda: len(notes("priority")) == 3)
    return notes("priority")


@scenario("Start-up")
def start_up():
    wait_for(lambda: notes("timer") and "worker_ready" in notes("start"))
    return [*dict.fromkeys(notes("start"))], [outcome(tasks.describe.delay()) for _ in range(2)]


@scenario("`delay`")
def calls():
    start = datetime.now(UTC)
    results = [
        add.delay(1, second=2),
        app.send_task("add", [1, 2]),
        echo.apply_async([1], countdown=0.3),
        echo.apply_async([1], eta=start + timedelta(seconds=0.3)),
        tasks.describe.apply_async(headers={"shop": 7}, time_limit=30, soft_time_limit=20),
    ]
    found = [outcome(result) for result in results]
    return found, results[3].date_done >= start + timedelta(seconds=0.3)


@scenario("`delay`")
def arguments():
    values = [UUID(int=1), Decimal("1.10"), datetime(2000, 1, 1, tzinfo=UTC), b"\xff", "\0é", (1,)]
    results = [echo.apply_async([values], compression=name) for name in (None, "zlib")]
    return [repr(outcome(result)) for result in results]


@scenario("`delay`")
def every_option():
    options = {
        "task_id": "own",
        "shadow": "alias",
        "root_id": "root",
        "parent_id": "parent",
        "group_id": "group",
        "group_index": 2,
        "retries": 1,
        "reply_to": "caller",
        "eta": datetime(2000, 1, 1, tzinfo=UTC),
        "expires": LATER,
        "ignore_result": True,
        "time_limit": 30,
        "soft_time_limit": 20,
        "priority": 0,
        "queue": "mail",
        "serializer": "pickle",
        "compression": "zlib",
        "argsrepr": "a",
        "kwargsrepr": "k",
        "headers": {"region": "eu"},
        "shop": 7,
        "origin": "web",
        "add_to_parent": False,
        "link": echo.si(1),
        "link_error": echo.si(2),
        "delivery_mode": 1,
        "mandatory": True,
        "retry": True,
        "retry_policy": {"max_retries": 1},
        "timeout": 5,
        "confirm_timeout": 5,
    }
    with app.connection_for_write() as connection:
        tasks.show_request.apply_async([{1}], {"b": 2}, connection=connection, **options)
    return json.loads(wait_for(lambda: notes("request"))[0])


@scenario("`delay`")
def expires():
    return outcome(echo.apply_async([1], countdown=0.3, expires=0.1))


@scenario("Base classes")
def hooks():
    found = outcome(tasks.hooked.delay())
    drain()
    return found, notes("hooks")


@scenario("`retry`")
def retries():
    return [outcome(tasks.flaky.delay(failures)) for failures in (2, 9)]


@scenario("`retry`")
def retry_options():
    return outcome(tasks.again.delay(queue="mail", time_limit=30, headers={"shop": 7}))


@scenario("`retry`")
def failures():
    ignored = tasks.ignore.delay()
    # Earlier versions of Celery can't store SystemExit.
    left = VERSION >= (5, 7) and outcome(tasks.leave.delay())
    return outcome(fail.delay()), left, ignored.state


@scenario("Chains")
def canvas():
    return [
        outcome(work.delay())
        for work in (
            add.s(1, 1) | add.s(1) | tasks.replace.s(),
            chord([add.s(n, n) for n in range(5)], echo.s()),
            chord([echo.s(1) | add.s(1), group(echo.s(2), echo.s(3)) | echo.s()], echo.s()),
            chord((echo.s(n) for n in range(3)), echo.s()),
            chord([], echo.s()),
            chord([echo.s(1), echo.s(2)], tasks.describe.s().set(priority=3, time_limit=30)),
        )
    ]


@scenario("Chains")
def pickled_chord():
    pickled = tasks.pickled
    return outcome(chord([pickled.s(1), pickled.s(2)])(pickled.s({1}, (2,)) | pickled.s({3})))


@scenario("Chains")
def added_part():
    return sorted(outcome(chord([echo.s(1), tasks.grow.s()], echo.s()).delay())[1])


@scenario("Chains")
def failing_canvas():
    on_error = tasks.errback.s("errors")
    works = (
        (fail.s() | echo.s()).on_error(on_error),
        chord([echo.s(1), fail.s()], echo.s().on_error(on_error)),
        chord([echo.s(1), fail.s() | echo.s()], echo.s().on_error(on_error)),
    )
    found = [outcome(work.delay()) for work in works]
    drain()
    return found, notes("errors")


@scenario("Queues")
def routing():
    routes = ({}, {"queue": "celery"}, {"queue": "news", "routing_key": "news.sport"})
    return [outcome(tasks.route.apply_async(**options)) for options in routes]


@scenario("Queues")
def queue_length():
    echo.apply_async([1], queue="unserved")
    with app.connection() as connection:
        channel = connection.default_channel
        declared = channel.queue_declare("unserved", passive=True)
        [raw] = channel.client.lrange("unserved", 0, -1)
        return declared.message_count, channel.client.llen("unserved"), json.loads(raw)["body"]


@scenario("The project's own")
def own_command():
    app.control.broadcast("greet", {"name": "Ann"})
    return wait_for(lambda: notes("command"))


@scenario("`purge`", celery="PENDING", bridge="REVOKED")
def purge():
    result = echo.apply_async([1], queue="unserved")
    app.control.purge()
    return result.state


@scenario("`ping`")
def inspect():
    node = wait_for(lambda: app.control.ping(limit=1))[0].popitem()[0]
    ask = app.control.inspect([node], timeout=30)
    later = echo.apply_async([1], countdown=3600)
    [scheduled] = wait_for(lambda: ask.scheduled()[node])
    running = tasks.block.delay("inspect")
    wait_for(lambda: notes("inspect"))
    [active] = wait_for(lambda: ask.active()[node])
    stats = ask.stats()[node]
    found = {
        "ping": ask.ping()[node],
        "active": [sorted(active), active["id"] == running.id, active["name"], active["args"]],
        "scheduled": [sorted(scheduled), scheduled["request"]["id"] == later.id],
        "reserved": ask.reserved()[node],
        "query_task": ask.query_task(running.id)[node][running.id][0],
        "registered": ask.registered()[node],
        "queues": sorted(ask.active_queues()[node], key=lambda queue: queue["name"]),
        "stats": [sorted(stats), stats["pool"]["max-concurrency"], len(stats["pool"]["processes"])],
    }
    note("inspect", "go on")
    outcome(running)
    return node, found


@scenario("`revoke`")
def revoke():
    running = tasks.block.delay("revoke")
    wait_for(lambda: notes("revoke"))
    waiting = record.apply_async(["revoked", 1], countdown=0.5)
    link = (echo.si(1) | record.si("revoked", 2)).apply_async(countdown=0.5)
    app.control.revoke([running.id, waiting.id, link.id, "later"], reply=True, limit=1, timeout=30)
    note("revoke", "go on")
    later = record.apply_async(["revoked", 3], task_id="later")
    wait_for(link.parent.ready)
    drain()
    ended = [app.AsyncResult(result.id) for result in (running, waiting, link, later)]
    return [outcome(result) for result in ended], notes("revoked")


@scenario("`revoke`")
def terminate():
    result = tasks.sleep.delay("terminate")
    wait_for(lambda: notes("terminate"))
    result.revoke(terminate=True)
    drain()
    return outcome(result)


def signal_task(name, handling):
    topic = f"{name} {handling}"
    links = {"link": record.si(topic, "link"), "link_error": record.si(topic, "link_error")}
    result = tasks.build.apply_async([topic, name, handling], **links)
    wait_for(lambda: notes(topic))
    app.control.revoke(result.id, terminate=True, signal=name, reply=True, limit=1, timeout=30)
    return topic


@scenario("`revoke`")
def handled_signals():
    found = {}
    for case in (("SIGINT", "raise"), ("SIGTERM", "flag"), ("SIGTERM", "loop"), ("SIGUSR1", "")):
        topic = signal_task(*case)
        wait_for(lambda topic=topic: any("after_return" in line for line in notes(topic)))
        drain()
        if "after_return FAILURE" in notes(topic):
            wait_for(lambda topic=topic: "link_error" in notes(topic))
        found[topic] = sorted(line for line in notes(topic) if line != "link")
    return found


@scenario("A task that returns after", celery=True, bridge=False)
def link_after_handled_signal():
    return "link" in notes("SIGTERM flag")


@scenario("A signal", celery="ignored", bridge="ends the task")
def unhandled_signal():
    topic = signal_task("SIGINT", "")
    following = echo.delay(0)
    # On Celery, the signal has been sent by now.
    if app.conf.broker_url != "nobroker://":
        note(topic, "go on")
    outcome(following)
    drain()
    return "ignored" if "after_return SUCCESS" in notes(topic) else "ends the task"


@scenario("A `destination`", celery="accepted", bridge="NotImplementedError")
def revoke_on_one_node():
    try:
        app.control.revoke("elsewhere", destination=["other@host"])
    except NotImplementedError as error:
        return type(error).__name__
    return "accepted"


@scenario("Time limits")
def time_limits():
    soft = tasks.sleep.apply_async(["soft"], soft_time_limit=1)
    hard = tasks.sleep.apply_async(["hard"], time_limit=1, link_error=tasks.errback.s("limit"))
    # Celery sometimes calls the errback twice.
    return outcome(soft), outcome(hard), wait_for(lambda: notes("limit")[:1])


@scenario("Custom schedulers")
def scheduler():
    note("asked")
    wait_for(lambda: len(notes("tenants")) >= 2)
    return notes("tenants")


@scenario("Transactions", celery=["ran"], bridge=[])
def rollback():
    with transaction.atomic():
        record.delay("rollback", "ran")
        transaction.set_rollback(True)
    drain()
    return notes("rollback")


@scenario("Unregistered tasks", celery="FAILURE", bridge="PENDING")
def unregistered():
    result = app.send_task("unknown")
    drain()
    return result.state


@scenario("Other remote control", celery="answered", bridge="NotImplementedError")
def other_commands():
    try:
        return app.control.inspect(limit=1, timeout=30).clock() and "answered"
    except NotImplementedError as error:
        return type(error).__name__


@scenario(
    "A worker that dies", celery=["FAILURE", "WorkerLostError"], bridge=["SUCCESS", "ran again"]
)
def crash():
    return outcome(tasks.crash.delay())


if __name__ == "__main__":
    django.setup()
    before_the_worker_starts()
    (NOTES / "start").unlink(missing_ok=True)
    run(*sys.argv[1:])
