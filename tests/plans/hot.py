"""The hot statements, sent by the package itself and explained just before they run."""

from django.db import connection
from django.test import tag

from django_nobroker import Queue, sql, transitions
from django_nobroker.consuming.leasing import controls_query, read_controls
from django_nobroker.models import Attempt, Job
from django_nobroker.transitions import settle
from tests.support.work import Quiet
from tests.support.workbench import Bench

from .reading import PRIMARY, explained
from .sent import ALIAS, ENDINGS, LANE, any_ending, claim, held, lanes, prune, reap

JOBS = Job._meta.db_table
EXPIRY = "nobroker_job_expiry"
SETTLED = "nobroker_job_settled"
# In the same order as the one before, and of the dead alone.
DEAD = "nobroker_job_dead"
KEY = "nobroker_job_key"
SUBJECT = "nobroker_job_subject"
SIZES = (1, 10, 500)
# For up to this many jobs, or ten times as many attempts, a scan may be faster than ids.
SMALL = 10_000


def is_greedy(plan):
    """Return whether a statement locks all rows that it sorts or scans."""
    return plan.locks and connection.vendor == "mysql"


class HotStatements(Quiet):
    """Mixin: how each of them must find its rows."""

    rows = 0
    analyzed = False

    @property
    def guessed(self):
        """The indexes that PostgreSQL without statistics takes for small, whatever is in them."""
        is_guess = connection.vendor == "postgresql" and not self.analyzed
        return [SETTLED, DEAD] if is_guess else []

    @property
    def sorted_by_choice(self):
        """The indexes by which MySQL finds the jobs of a queue where it reckons a sort is cheap."""
        return [KEY, LANE] if connection.display_name == "MySQL" else []

    def assert_by(self, plans, *indexes, whole=(), in_order=False, few=False):
        """Fail unless jobs are found by these indexes alone.

        An index in `whole` may be gone through from its end, by a statement that stops early.
        With `in_order` nothing is sorted. With `few`, which is for rows chosen by their ids and
        for attempts, a small table may be read as a whole if that locks nothing.
        """
        for plan in plans:
            if in_order or is_greedy(plan):
                self.assertFalse(plan.sorts, plan)
            allowed = {"search": {None, *indexes}, "steps": set(indexes), "walk": set(whole)}
            for access in plan.accesses:
                is_job = access.table == Job._meta.db_table
                is_small = self.rows <= (SMALL if is_job else 10 * SMALL)
                if few and is_small and not is_greedy(plan):
                    continue
                self.assertIn(access.kind, allowed, plan)
                self.assertIn(access.index if is_job else None, allowed[access.kind], plan)

    def test_enqueue(self):
        with explained() as plans:
            Queue("mail").enqueue({"to": 1})
            Queue("mail").enqueue({"to": 1}, delay=60)
            Queue("mail").enqueue_many(range(500))
        self.assert_by(plans)

    def test_enqueue_with_a_key(self):
        with explained() as plans:
            Queue("mail").enqueue({"to": 1}, job_id="new")
            self.assertFalse(Queue("mail").enqueue({"to": 1}, job_id="new").created)
            Queue("mail").get("new")
        self.assert_by(plans, KEY, PRIMARY)

    def test_which_lanes_have_jobs(self):
        for queues in (None, ["mail"], ["mail", "reports", "sync", "none"]):
            with self.subTest(queues=queues), explained() as plans:
                sql.dialect(connection).lanes(connection, queues)
            self.assert_by(plans, LANE, PRIMARY, whole=[LANE], in_order=True)

    def test_what_a_person_asks_about_one_job(self):
        with explained() as plans:
            list(Job.objects.about("shop.order:1")[:10])
        # Without statistics PostgreSQL may find and sort them, which for one subject are few.
        self.assert_by(plans, SUBJECT, in_order=self.analyzed)
        last = Job.objects.due().filter(priority=0, lease_losses=0).order_by("-available_at")[0]
        with explained() as plans:
            sql.count_ahead(last, sql.dialect(connection).lanes(connection, [last.queue]), 100)
        self.assert_by(plans, LANE, PRIMARY, whole=[LANE])

    def test_claim(self):
        lane = lanes()[0]
        for kinds in ({}, {"tasks": False}, {"payloads": False}):
            for count in SIZES:
                with self.subTest(count=count, **kinds), explained() as plans:
                    claim(lane, count, **kinds)
                self.assert_by(plans, LANE, PRIMARY, in_order=True)
                self.assert_along_lane(plans)

    def test_claim_that_looks_past_held_tasks(self):
        lane = lanes()[0]
        last = list(lane.jobs(ALIAS)[:20])[-1]
        until = sql.Watermark(last.available_at, last.id)
        for payloads in (True, False):
            with self.subTest(payloads=payloads), explained() as plans:
                claim(lane, 10, payloads=payloads, until=until, without=["shop.a", "shop.b"])
            self.assert_by(plans, LANE, PRIMARY, in_order=True)
            # The window ends at a time and an ID, except on SQLite.
            self.assert_along_lane(plans, *(["id"] if connection.vendor != "sqlite" else []))

    def test_claim_that_checks_the_last_scan(self):
        if not sql.dialect(connection).checks_seen:
            self.skipTest("the lanes are read before each claim")
        found = lanes()
        seen = sql.Seen(None, found, controls_query(ALIAS), read_controls(ALIAS).rows)
        for payloads in (True, False):
            for count in SIZES:
                with self.subTest(count=count, payloads=payloads), explained() as plans:
                    claim(found[0], count, payloads=payloads, seen=seen)
                jobs = [one for plan in plans for one in plan.accesses if one.table == JOBS]
                self.assertEqual({one.index for one in jobs}, {LANE, PRIMARY}, plans)
                self.assertNotIn("scan", {one.kind for one in jobs}, plans)

    def test_claim_of_more_than_can_start_at_once(self):
        lane = lanes()[0]
        for count in SIZES:
            with self.subTest(count=count), explained() as plans:
                claim(lane, count, free=count // 2)
            self.assert_by(plans, LANE, PRIMARY, in_order=True)
            self.assert_along_lane(plans)

    def test_claim_from_a_mark_on(self):
        lane = lanes()[0]
        ready = Job.objects.filter(
            state="ready", queue=lane.queue, priority=lane.priority, lease_losses=lane.lease_losses
        ).order_by("available_at", "id")
        last = list(ready[:20])[-1]
        since = sql.Watermark(last.available_at, last.id)
        with explained() as plans:
            claim(lane, 10, since=since)
        self.assert_by(plans, LANE, PRIMARY, in_order=True)
        # SQLite keeps no index entries of leased jobs, and goes by the time alone.
        self.assert_along_lane(plans, *(["id"] if connection.vendor != "sqlite" else []))

    def test_the_heads_of_lanes(self):
        found = lanes()
        starts = [(lane, sql.Watermark(lane.begins_at)) for lane in found] + [(found[0], None)]
        with explained() as plans:
            sql.dialect(connection).heads(connection, starts)
        self.assert_by(plans, LANE, in_order=True)

    def test_claim_of_a_job_whose_lease_was_lost(self):
        [*_, isolated] = lanes()
        self.assertTrue(isolated.isolated)
        with explained() as plans:
            self.assertEqual(len(claim(isolated, 1)), 1)
        self.assert_by(plans, LANE, PRIMARY, in_order=True)
        self.assert_along_lane(plans)

    def assert_along_lane(self, plans, *more):
        """Fail unless a lane is scanned from its first job to the last that is due.

        `more` are columns of its index that say where to begin.
        """
        [columns] = [a.columns for plan in plans for a in plan.accesses if a.index == LANE]
        order = ("queue", "priority", "lease_losses", "available_at", *more)
        self.assertEqual([each for each in columns if each != "state"], [*order], columns)

    @tag("lengthy")
    def test_settlement(self):
        for name, ending in (*ENDINGS.items(), ("any", any_ending)):
            jobs = held(sum(SIZES))
            for count in SIZES:
                group, jobs = jobs[:count], jobs[count:]
                with self.subTest(ending=name, count=count), explained() as plans:
                    settle.apply(ALIAS, map(ending, group))
                    self.assert_by(plans[:1], PRIMARY)
                    self.assert_by(plans[1:], PRIMARY, few=True)

    @tag("lengthy")
    def test_renewal(self):
        held_jobs = held(max(SIZES))
        for count in SIZES:
            jobs = held_jobs[:count]
            with self.subTest(count=count):
                for wait in (True, False):
                    with explained() as plans:
                        settle.extend(ALIAS, [(job, 60.0) for job in jobs], wait=wait)
                    self.assert_by(plans, PRIMARY)
                with explained() as plans:
                    settle.still_held(ALIAS, jobs)
                self.assert_by(plans, PRIMARY, few=True)

    def test_one_held_job(self):
        [job] = held(1)
        with explained() as plans:
            settle.record_progress(ALIAS, job, 0.5, "half")
            settle.lock(ALIAS, job)
            settle.was_applied(ALIAS, settle.acked(job))
            settle.was_applied(ALIAS, settle.released(job))
            settle.interruptions(ALIAS, [job])
            settle.ack_late(ALIAS, settle.acked(job))
        self.assert_by(plans, PRIMARY)

    @tag("lengthy")
    def test_reaping(self):
        # MySQL has the state in front of other indexes too, and may find the leased ones there.
        looks = [EXPIRY, LANE, SETTLED] if connection.vendor == "mysql" else [EXPIRY]
        for queues in (["mail", "sync"], None):
            with self.subTest(queues=queues):
                with explained() as plans:
                    transitions.queues_with_expired(ALIAS, queues)
                self.assert_by(plans, *looks)
                with explained() as plans:
                    transitions.reaping.pending(ALIAS, queues and tuple(queues))
                [access] = [one for one in plans[0].accesses if one.table == Job._meta.db_table]
                self.assertIn(access.index, looks, plans)
                with explained() as plans:
                    self.assertTrue(transitions.note_expired(ALIAS, ["sync"]) or queues is None)
                    self.assertFalse(reap(["sync"], in_touch=0))
                    self.assertTrue(reap(queues or ["mail", "sync", "reports"]) or queues is None)
                for plan in plans:
                    self.assert_by([plan], PRIMARY, *([] if is_greedy(plan) else looks))

    def test_pruning(self):
        for options in ({}, {"keep_done": 60.0}, {"keep_done": None, "keep_dead": 60.0}):
            with self.subTest(**options), explained() as plans:
                self.assertTrue(prune(**options))
            looks = [plan for plan in plans if "LIMIT" in plan.statement]
            # The survivor of a duplicate is found by its ID.
            indexes = SETTLED, DEAD, PRIMARY
            # Sorting a few jobs is fine.
            if self.rows <= SMALL or self.sorted_by_choice:
                self.assert_by(looks, *indexes, LANE, *self.sorted_by_choice)
            else:
                self.assert_by(looks, *indexes, in_order=connection.vendor != "postgresql")
            changes = [plan for plan in plans if plan not in looks]
            self.assert_by(changes, PRIMARY, SETTLED, whole=self.guessed, few=True)

    def test_what_people_do_to_one_job(self):
        dead, [job] = Job.objects.dead().first(), held(1)
        queue = Queue(dead.queue)
        with explained() as plans:
            queue.requeue_dead(id=dead.id)
            Queue(job.queue).cancel(id=job.id)
            transitions.edit(Job.objects.filter(pk=dead.pk), run_now=True)
            transitions.delete(Job.objects.filter(pk=dead.pk))
        self.assert_by(plans, PRIMARY, SETTLED, *self.guessed, few=True)

    @tag("lengthy")
    def test_what_people_do_to_many_jobs(self):
        jobs = Queue("mail").jobs.filter(pk__lt=5_000)
        with explained() as plans:
            self.assertTrue(transitions.requeue(jobs))
            self.assertTrue(transitions.cancel(jobs))
            self.assertTrue(transitions.delete(jobs))
        self.assert_by(plans, PRIMARY, SETTLED, LANE, *self.sorted_by_choice, few=True)

    def test_dead_letters(self):
        with explained() as plans:
            list(Job.objects.dead()[:20])
        self.assert_by(plans, SETTLED, whole=[DEAD], in_order=not self.guessed)

    def test_whether_a_worker_has_work(self):
        for queues in (None, ["mail"], ["mail", "reports", "sync"]):
            bench = Bench(queues=queues, idle_timeout=0)
            with self.subTest(queues=queues):
                with explained() as plans:
                    self.assertTrue(bench.stop_conditions.has_due())
                    self.assertTrue(bench.stop_conditions.has_due_or_retry())
                self.assert_by(plans, LANE, PRIMARY, whole=[LANE], in_order=True)

    def test_counting(self):
        """Each state by the index that holds its jobs."""
        with explained() as plans:
            Queue("mail").stats()
        counts = [plan for plan in plans if "COUNT(" in plan.statement]
        self.assertEqual(len(counts), 1)
        for plan in counts:
            jobs = [access for access in plan.accesses if access.table == Job._meta.db_table]
            self.assertEqual(len(jobs), 3, plan)
            ready, leased, _ = jobs
            self.assertEqual(ready.index, LANE, plan)
            self.assertIn(leased.index, (EXPIRY, LANE), plan)

    def test_results(self):
        dead = list(Job.objects.dead()[:20])
        with explained() as plans:
            for job in dead:
                Job.objects.get(pk=job.pk)
            transitions.load_times(ALIAS, [Job(id=job.id) for job in dead])
        self.assert_by(plans, PRIMARY, few=True)
        with explained() as plans:
            for job in dead:
                list(Attempt.objects.filter(job__in=[job.id]).order_by("id"))
        self.assert_by(plans, few=True)
