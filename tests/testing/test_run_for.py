"""run_for() runs each job at its time, and does what a worker would do."""

from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from unittest import mock

from django.db import transaction
from django.test import TestCase, TransactionTestCase, override_settings, tag
from django.utils import timezone

from django_nobroker import (
    Job,
    MessageTimeout,
    Queue,
    QueueError,
    Rate,
    Retry,
    Snooze,
    Unique,
    many,
    schedule,
    task,
)
from django_nobroker.models import Schedule
from django_nobroker.testing import Clock, advance, run_for
from tests.support.work import Background, Quiet, eventually, worker

DAY = timedelta(days=1)
START = datetime(2024, 1, 31, 9, tzinfo=UTC)
# What has happened, and when.
events = []


def note(what):
    events.append((what, timezone.now()))


def days():
    return [(what, round((time - START) / DAY, 3)) for what, time in events]


@task
def say(what):
    note(what)


@task(max_attempts=3, backoff={"base": 86400, "max_delay": 864000, "jitter": 0})
def decline():
    note("declined")
    raise ValueError("declined")


@task
def nag():
    raise Snooze(60)


def fail():
    raise ValueError("failed")


@task
def commit():
    transaction.on_commit(partial(note, "at once"))
    with transaction.atomic():
        with transaction.atomic():
            transaction.on_commit(partial(note, "committed"))
        with suppress(ValueError), transaction.atomic():
            transaction.on_commit(partial(note, "rolled back"))
            fail()
        note("in the block")
    note("after the block")


@task(max_attempts=1)
def fail_without_savepoint():
    with transaction.atomic(savepoint=False):
        transaction.on_commit(partial(note, "rolled back"))
        fail()


@task(atomic=True)
def fail_in_callback():
    note("ran")
    transaction.on_commit(fail)


class InClock(Quiet):
    def setUp(self):
        super().setUp()
        events.clear()
        self.enterContext(Clock(START))


class StopTests(InClock, TestCase):
    @tag("dialect")
    def test_jobs_run_at_their_times_up_to_and_including_the_end(self):
        for day in (3, 2, 0):
            say.using(run_after=START + day * DAY).enqueue("job")
        self.assertEqual(run_for(2 * DAY).succeeded, 2)
        self.assertEqual(days(), [("job", 0), ("job", 2)])

    def test_clock_moves_without_jobs(self):
        run_for(90)
        self.assertEqual(timezone.now(), START + timedelta(seconds=90))

    @tag("lengthy", "dialect")
    def test_times_within_a_millisecond_share_a_stop(self):
        for microseconds in (300, 1000, 1300):
            say.using(run_after=START + timedelta(microseconds=microseconds)).enqueue("job")
        run_for(1)
        self.assertEqual([time.microsecond for _, time in events], [1000, 1000, 2000])

    @tag("lengthy")
    def test_failures_are_retried_and_counted(self):
        decline.enqueue()
        self.assertEqual(run_for(9 * DAY).dead, 1)
        self.assertEqual(days(), [("declined", 0), ("declined", 1), ("declined", 3)])

    def test_raise_errors_stops_the_clock_at_the_failure(self):
        decline.using(run_after=START + DAY).enqueue()
        self.assertRaisesMessage(ValueError, "declined", run_for, 9 * DAY, raise_errors=True)
        self.assertEqual(timezone.now(), START + DAY)

    @tag("lengthy")
    def test_advance_is_an_outage(self):
        schedule("daily", say, args=["slot"], every="1 day", start=START)
        advance(3.5 * DAY)
        self.assertEqual(events, [])
        run_for(DAY)
        self.assertEqual(days(), [("slot", 3.5), ("slot", 4)])

    @tag("lengthy")
    def test_paused_queue_is_resumed_at_its_time(self):
        say.enqueue("job")
        Queue().pause(DAY)
        run_for(2 * DAY)
        self.assertEqual(days(), [("job", 1)])


class RefusalTests(InClock, TestCase):
    def test_invalid_arguments(self):
        self.assertRaisesMessage(QueueError, "duration", run_for, -1)
        self.assertRaisesMessage(QueueError, "duration", run_for, START)
        self.assertRaisesMessage(QueueError, "max_stops", run_for, 1, max_stops=0)

    def test_outside_a_clock(self):
        self.doCleanups()
        self.assertRaisesMessage(QueueError, "with Clock():", run_for, 1)

    def test_mock_of_now_is_refused_before_a_job_runs(self):
        say.enqueue("job")
        with mock.patch("django.utils.timezone.now", return_value=START + DAY):
            self.assertRaisesMessage(QueueError, "don't mock", run_for, 1)
        self.assertEqual(events, [])

    @tag("lengthy")
    def test_too_many_stops(self):
        nag.enqueue()
        self.assertRaisesMessage(QueueError, "after 3 stops", run_for, DAY, max_stops=3)
        self.assertEqual(Job.objects.get().snoozes, 3)

    def test_frequent_schedule_is_named_before_the_clock_moves(self):
        entry = {"task": say.module_path, "args": ["beat"], "every": 60}
        with override_settings(NOBROKER={"PERIODIC": {"heartbeat": entry}}):
            self.assertRaisesMessage(QueueError, "'heartbeat'", run_for, 2 * DAY)
        self.assertEqual(timezone.now(), START)


class Callbacks(InClock):
    """The same cases must pass with real commits."""

    def test_callbacks_run_when_the_outermost_block_ends(self):
        commit.enqueue()
        run_for(0, raise_errors=True)
        expected = ["at once", "in the block", "committed", "after the block"]
        self.assertEqual([what for what, _ in events], expected)

    def test_failed_block_without_a_savepoint_drops_its_callbacks(self):
        fail_without_savepoint.enqueue()
        self.assertEqual(run_for(0).dead, 1)
        self.assertEqual(events, [])

    def test_failed_callback_leaves_an_atomic_job_done(self):
        fail_in_callback.enqueue()
        stats = run_for(0)
        self.assertEqual((stats.succeeded, stats.failed, stats.lost_leases), (1, 0, 0))
        self.assertEqual(Job.objects.get().state, "done")


class CallbackTests(Callbacks, TestCase):
    def test_own_callbacks_of_the_test_keep_waiting(self):
        with self.captureOnCommitCallbacks() as callbacks:
            transaction.on_commit(fail)
            commit.enqueue()
            run_for(0, raise_errors=True)
        self.assertEqual(callbacks, [fail])


@tag("lengthy")
class CommittedCallbackTests(Callbacks, TransactionTestCase):
    pass


# The story. `day` is the length of its days in seconds. Each part starts the next, and nothing in
# a part depends on how late a job runs, so a busy machine can't change the order.


@task(takes_context=True)
def renew(context, day, last):
    note("renewed")
    if context.job.scheduled_for.timestamp() == last:
        charge.enqueue(day)


@task
def mourn(job_id):
    note("dead")
    remind.enqueue(*Job.objects.get(pk=job_id).payload["args"])


@task(takes_context=True, max_attempts=3, on_dead=mourn)
def charge(context, day):
    note("declined")
    raise Retry(delay=context.attempt * day)


@task(takes_context=True)
def remind(context, day):
    context.job.sleep("grace", day)
    context.job.step("remind", note, "reminded")
    try:
        context.job.receive("paid", timeout=2 * day)
    except MessageTimeout:
        note("unpaid")
        throttle.enqueue(day)


@task(atomic=True)
def throttle(day):
    rated = say.using(rate=Rate(1, per=day))
    parents = [rated.enqueue("rated"), rated.enqueue("rated")]
    debounce.using(after=parents).enqueue(day)


@task(atomic=True)
def debounce(day):
    for _ in range(2):
        postpone.using(unique=Unique(debounce=day)).enqueue(day)


@task(atomic=True)
def postpone(day):
    note("debounced")
    tomorrow = timezone.now() + timedelta(seconds=day)
    parent = asay.using(run_after=tomorrow + timedelta(seconds=day)).enqueue("async")
    expired = say.using(after=parent, expires=tomorrow).enqueue("expired")
    join.using(after=parent, after_ended=expired).enqueue()


@task
async def asay(what):
    note(what)


@task(atomic=True)
def join():
    scatter.enqueue_on_commit()


@task(atomic=True)
def scatter():
    note("committed")
    for number in (1, 2):
        gather.enqueue(number)


@task
@many(10)
def gather(numbers):
    note(f"gathered {sorted(numbers)}")


STORY = [
    ("renewed", 5),
    ("renewed", 10),
    ("declined", 10),
    ("declined", 11),
    ("declined", 13),
    ("dead", 13),
    ("reminded", 14),
    ("unpaid", 16),
    ("rated", 16),
    ("rated", 17),
    ("debounced", 18),
    ("async", 20),
    ("committed", 20),
    ("gathered [1, 2]", 20),
]


def begin(day, start):
    """Schedule two renewals, five and ten days after `start`; return whether that was in time."""
    interval = timedelta(seconds=5 * day)
    first = start + interval
    last = first + interval
    times = {"every": interval, "start": first, "end": last + interval, "catch_up": DAY}
    schedule("renew", renew, args=[day, last.timestamp()], **times)
    return Schedule.objects.using("default").get().next_at == first


@tag("lengthy", "dialect")
class StoryTests(Quiet, TransactionTestCase):
    def setUp(self):
        super().setUp()
        events.clear()

    def test_under_a_clock(self):
        with Clock(START):
            begin(86400, START)
            run_for(30 * DAY)
        self.assertEqual(days(), STORY)

    def test_under_a_worker(self):
        while not begin(0.2, timezone.now().replace(microsecond=0)):
            Schedule.objects.using("default").delete()
        with Background(worker(burst=False)):
            eventually(lambda: len(events) >= len(STORY))
        self.assertEqual([what for what, _ in events], [what for what, _ in STORY])


@task
@many(10, wait=3600)
def collect(numbers):
    note(sorted(numbers))


@tag("lengthy")
class ItemTests(InClock, TestCase):
    def test_items_wait_for_companions(self):
        advance(60)
        collect.enqueue(1)
        run_for(60)
        collect.enqueue(2)
        run_for(DAY)
        self.assertEqual(events, [([1, 2], START + timedelta(hours=1))])
