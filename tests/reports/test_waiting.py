"""Why a job is not running: correct in each state, and fast however many jobs there are."""

from django.test import TestCase, override_settings, tag

from django_nobroker import Queue, tasks, transitions
from django_nobroker.db.clock import Ahead, Now
from django_nobroker.models import GONE_AFTER, Job, WorkerProcess
from django_nobroker.reports.jobs import reasons
from django_nobroker.reports.jobs.reasons import Wait, WaitReason, obstacles
from tests.support.rows import alter, expire

HANDLED = {"QUEUES": {"emails": {"HANDLER": "tests.support.work.print"}}}


def found(job):
    """Return what keeps a job from running, as its row is now."""
    row = Job.objects.annotate(now=Now()).get(pk=job.pk)
    return obstacles(row, row.now)


def whys(job):
    return [obstacle.why for obstacle in found(job)]


def serve(queues="*", **columns):
    """Create the row of a worker that is up."""
    return WorkerProcess.objects.create(identity=f"worker of {queues}", queues=queues, **columns)


@override_settings(NOBROKER=HANDLED)
class WaitingTests(TestCase):
    def setUp(self):
        serve("emails, reports")
        self.queue = Queue("emails")

    def test_jobs_ahead_are_counted_in_claim_order(self):
        first = self.queue.enqueue(1)
        second = self.queue.enqueue(2)
        low = self.queue.enqueue(3, priority=-1)
        self.queue.enqueue(4, priority=5, delay=600)
        self.assertEqual(found(first), [Wait(WaitReason.NEXT)])
        self.assertEqual(found(second), [Wait(WaitReason.BEHIND, ahead=1)])
        self.assertEqual(found(low), [Wait(WaitReason.BEHIND, ahead=2)])
        self.queue.enqueue(5, priority=5)
        Queue("reports").enqueue(6, priority=9)
        self.assertEqual([found(job)[0].ahead for job in (first, second, low)], [1, 2, 3])
        order = [self.queue.lease_one().payload for _ in range(4)]
        self.assertEqual(order, [5, 1, 2, 3])

    def test_busy_queue_is_named_if_every_worker_prefers_it(self):
        WorkerProcess.objects.update(queues="reports, emails")
        job = self.queue.enqueue(1)
        Queue("unserved").enqueue(1)
        self.assertEqual(whys(job), [WaitReason.NEXT])
        Queue("reports").enqueue(1)
        now = Job.objects.values_list(Now(), flat=True)[0]
        [obstacle] = reasons.obstacles(job, now)
        reason = reasons.explain(job, obstacle, now)
        self.assertIn("first serves reports, where", reason)
        transitions.pause("default", "reports")
        self.assertEqual(whys(job), [WaitReason.NEXT])
        transitions.resume("default", "reports")
        serve("*")
        self.assertEqual(whys(job), [WaitReason.NEXT])

    def test_job_with_a_lost_lease_is_ranked_by_its_due_time(self):
        first, lost, last = self.queue.enqueue_many(range(3))
        for number, job in enumerate((first, lost, last)):
            alter(job, available_at=Ahead(number - 10), lease_losses=2 * (job == lost))
        self.assertEqual([found(job)[0].ahead for job in (first, lost, last)], [0, 1, 2])

    @tag("lengthy")
    def test_job_that_takes_turns_after_crashes_says_so(self):
        running, waiting = self.queue.enqueue_many(range(2), max_attempts=4)
        self.queue.lease_one()
        ours, other = serve("emails").identity, serve("other").identity
        for holder, its_losses, losses, why in (
            (ours, 2, 2, WaitReason.NEXT),
            (ours, 0, 3, WaitReason.NEXT),
            (ours, 3, 1, WaitReason.NEXT),
            (other, 3, 3, WaitReason.NEXT),
            (ours, 3, 2, WaitReason.TAKES_TURNS),
            (ours, 1, 3, WaitReason.TAKES_TURNS),
        ):
            with self.subTest(holder=holder, its_losses=its_losses, losses=losses):
                alter(running, leased_by=holder, lease_losses=its_losses, attempts=its_losses + 1)
                alter(waiting, lease_losses=losses, attempts=losses)
                self.assertEqual(whys(waiting), [why])
        row = Job.objects.annotate(now=Now()).get(pk=waiting.pk)
        first = reasons.obstacles(row, row.now)[0]
        self.assertIn("start another worker process", reasons.explain(row, first, row.now))

    @tag("dialect")
    def test_count_of_jobs_ahead_is_capped(self):
        self.queue.enqueue_many(range(reasons.MOST_AHEAD + 20))
        self.queue.enqueue_many(range(20), priority=3)
        job = self.queue.enqueue({})
        self.assertEqual(found(job), [Wait(WaitReason.BEHIND, ahead=reasons.MOST_AHEAD + 1)])

    @tag("exhaustive")
    def test_many_lanes_take_no_more_queries(self):
        for priority in range(-100, 101):
            self.queue.enqueue(priority, priority=priority)
        job = self.queue.enqueue({}, priority=-100)
        with self.assertNumQueries(5):
            self.assertGreaterEqual(found(job)[0].ahead, 30)

    def test_delayed_job_waits_for_its_due_time(self):
        job = self.queue.enqueue({}, delay=600)
        self.assertEqual(
            found(job), [Wait(WaitReason.DELAYED, when=Job.objects.get().available_at)]
        )

    def test_job_in_a_paused_queue_names_who_paused_it(self):
        job = self.queue.enqueue({})
        transitions.pause("default", "reports", by="bob")
        self.assertEqual(whys(job), [WaitReason.NEXT])
        transitions.pause("default", "emails", by="ann")
        [pause] = found(job)
        self.assertEqual((pause.why, pause.who), (WaitReason.PAUSED, "ann"))
        self.assertIsNotNone(pause.when)

    def test_job_without_a_running_worker_says_so(self):
        job = self.queue.enqueue({})
        WorkerProcess.objects.update(queues="reports, emails-too")
        self.assertEqual(whys(job), [WaitReason.NO_WORKER])
        serve("*, !emails")
        self.assertEqual(whys(job), [WaitReason.NO_WORKER])
        everywhere = serve("*")
        self.assertEqual(whys(job), [WaitReason.NEXT])
        WorkerProcess.objects.filter(pk=everywhere.pk).update(heartbeat_at=Ahead(-GONE_AFTER - 5))
        self.assertEqual(whys(job), [WaitReason.NO_WORKER])

    def test_worker_counts_only_if_its_patterns_match_the_queue(self):
        job = self.queue.enqueue({})
        WorkerProcess.objects.update(queues="email*, !*-test")
        self.assertEqual(whys(job), [WaitReason.NEXT])
        WorkerProcess.objects.update(queues="email*, !*mails")
        self.assertEqual(whys(job), [WaitReason.NO_WORKER])

    def test_payload_job_without_a_handler_says_so(self):
        self.assertEqual(
            whys(Queue("reports").enqueue({})), [WaitReason.NO_HANDLER, WaitReason.NEXT]
        )

    def test_task_needs_the_tasks_framework_but_no_handler(self):
        job = Queue("reports").enqueue({})
        alter(job, task="shop.tasks.count")
        self.assertEqual(whys(job), [WaitReason.NEXT] if tasks.SUPPORTED else [WaitReason.NO_TASKS])

    def test_postponed_job_reports_its_unknown_task(self):
        job = self.queue.enqueue({}, delay=5)
        alter(job, task="shop.tasks.newer", unknown_since=Ahead(-60))
        self.assertEqual(whys(job)[0], WaitReason.UNKNOWN_TASK)

    def test_all_reasons_are_listed_in_order(self):
        job = Queue("other").enqueue({}, delay=600)
        transitions.pause("default", "other")
        expected = [
            WaitReason.DELAYED,
            WaitReason.PAUSED,
            WaitReason.NO_WORKER,
            WaitReason.NO_HANDLER,
        ]
        self.assertEqual(whys(job), expected)

    def test_running_job_reports_its_lease_and_expiry(self):
        job = self.queue.enqueue({})
        held = self.queue.lease_one()
        [lease] = found(job)
        self.assertEqual((lease.why, lease.who), (WaitReason.LEASED, held.leased_by))
        expire(job)
        self.assertEqual(whys(job), [WaitReason.EXPIRED])
        WorkerProcess.objects.all().delete()
        self.assertEqual(whys(job), [WaitReason.EXPIRED, WaitReason.NO_WORKER])

    def test_settled_jobs_wait_for_nothing(self):
        job = self.queue.enqueue({})
        self.queue.ack(self.queue.lease_one())
        self.assertEqual(found(job), [])

    def test_job_runs_long_after_ten_visibility_timeouts(self):
        job = self.queue.enqueue({})
        self.queue.lease_one()
        for seconds, is_long in ((200, False), (400, True)):
            alter(job, leased_at=Ahead(-seconds))
            row = Job.objects.annotate(now=Now()).get()
            self.assertIs(reasons.runs_long(row, row.now), is_long)
