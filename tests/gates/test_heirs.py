"""If a survivor is removed by its subject, the calls of other subjects still have their run."""

from functools import partial
from itertools import product
from threading import Event
from unittest import mock

from django.contrib.auth.models import Group
from django.db import connection, transaction
from django.db.models import Q
from django.test import TestCase, TransactionTestCase, tag

from django_nobroker import Job, Unique, forget, send
from django_nobroker.db.clock import Now
from django_nobroker.transitions import heirs, operate
from tests.support import DEADLINE
from tests.support.elsewhere import Elsewhere, elsewhere
from tests.support.preparing import also_prepared

from .base import HOUR, GatesMixin, admit, elapse, rows

about = Job.objects.about
REMOVALS = {
    "cancel": lambda: about("a").cancel(),
    "delete": lambda: about("a").delete(),
    "waiting only": lambda: Job.objects.filter(subject="a", state="ready").cancel(),
    "subquery": lambda: Job.objects.filter(subject__in=Group.objects.values("name")).cancel(),
    "prefix": lambda: Job.objects.filter(subject__startswith="a").cancel(),
    "or": lambda: Job.objects.filter(Q(subject="a", state="ready") | Q(priority=9)).cancel(),
}


@also_prepared
class HeirTests(GatesMixin, TestCase):
    def merge(self, subjects, **options):
        """Return a job for each subject, all merged into one that is due in an hour."""
        unique = Unique(key="statement", **options)
        delay = 0 if options else HOUR
        jobs = [
            self.queue.enqueue(name, subject=name, unique=unique, delay=delay) for name in subjects
        ]
        admit()
        return jobs

    def run_later(self, *payloads):
        self.lease()
        elapse(HOUR)
        self.finish(*payloads)

    @tag("lengthy")
    def test_other_subjects_run_once_at_their_time_and_then_their_dependants(self):
        Group.objects.create(name="a")
        for name, remove in REMOVALS.items():
            with self.subTest(name):
                *_, last = self.merge("aabc")
                self.queue.enqueue("mail", after=last)
                admit()
                remove()
                self.run_later("b")
                self.finish("mail")
                self.lease()

    def test_heir_that_is_removed_at_once_leaves_the_work_and_the_dependants_to_the_next(self):
        *_, last = self.merge("abc")
        self.queue.enqueue("mail", after=last)
        admit()
        about("a").delete()
        about("b").delete()
        self.run_later("c")
        self.finish("mail")

    @tag("lengthy")
    def test_only_the_dependants_of_other_subjects_follow_the_heir(self):
        removals = about("a").cancel, about("a").delete, partial(forget, "a")
        for remove, is_merged in product(removals, (False, True)):
            with self.subTest(remove=remove, is_merged=is_merged):
                unique, jobs = Unique(key="statement"), []
                for name in "aabc":
                    jobs.append(self.queue.enqueue(name, subject=name, unique=unique, delay=HOUR))
                    if is_merged:
                        admit()
                    self.queue.enqueue(f"mail {name}", after=jobs[-1])
                admit()
                remove()
                self.run_later("b")
                self.finish("mail b", "mail c")
                self.lease()

    def test_dependant_follows_its_call_through_several_debounced_jobs(self):
        unique = Unique(key="statement", debounce=HOUR)
        for name in "baa":
            job = self.queue.enqueue(name, subject=name, unique=unique)
            self.queue.enqueue(f"mail {name}", after=job)
            admit()
        about("a").delete()
        self.run_later("b")
        self.finish("mail b")
        self.lease()

    @tag("lengthy")
    def test_duplicate_is_no_heir_if_a_cancellation_has_selected_it(self):
        for wanted, cancel in (
            ([], lambda job: self.queue.cancel(id=job.id)),
            ([], lambda job: about("b").delayed().cancel()),
            (["b"], lambda job: about("b").filter(priority=5).cancel()),
            (["b"], lambda job: about("b").exclude(pk=job.pk).cancel()),
        ):
            cancel(self.merge("ab")[1])
            about("a").cancel()
            self.run_later(*wanted)

    def test_call_that_has_had_its_run_is_no_heir(self):
        survivor, _ = self.merge("ab")
        self.run_later("a")
        admit()
        rows(survivor).rerun()
        about("a").cancel()
        self.run_later()

    def test_heir_gets_the_priority_the_time_and_the_messages_of_the_other_duplicates(self):
        unique = Unique(key="statement")
        self.queue.enqueue("a", subject="a", unique=unique, delay=HOUR)
        self.queue.enqueue("b", subject="b", unique=unique, delay=9 * HOUR)
        last = self.queue.enqueue("c", subject="c", unique=unique, delay=HOUR, priority=7)
        send(last, "approval", "yes")
        admit()
        about("a").cancel()
        elapse(HOUR)
        [heir] = self.lease("b")
        self.assertEqual((heir.priority, heir.steps.get().value), (7, '"yes"'))

    def test_debounced_call_takes_the_place_of_the_last(self):
        self.merge("bca", debounce=HOUR)
        about("a").cancel()
        self.run_later("c")

    @tag("lengthy")
    def test_nothing_runs_once_each_subject_is_cancelled(self):
        for order in ("abc", "cba", "bac"):
            with self.subTest(order):
                self.merge("abc")
                for subject in order:
                    about(subject).filter(state="ready").cancel()
                    admit()
                self.run_later()

    def test_duplicate_that_was_cancelled_by_its_payload_is_no_heir(self):
        for states in ({}, {"state": "ready"}):
            self.merge("ab")
            Job.objects.filter(payload_text='"b"', **states).cancel()
            about("a").cancel()
            self.run_later()

    def test_call_that_is_merged_while_it_is_being_cancelled_is_no_heir(self):
        def merge_first(*args, end=operate._end):
            admit()
            return end(*args)

        for name in "ab":
            self.queue.enqueue(name, subject=name, unique=Unique(key="statement"), delay=HOUR)
        with mock.patch.object(operate, "_end", merge_first):
            about("b").cancel()
        about("a").cancel()
        self.run_later()

    def test_expired_duplicate_is_no_heir(self):
        _, duplicate = self.merge("ab")
        rows(duplicate).update(expires_at=Now())
        about("a").cancel()
        self.run_later()

    def test_cancellations_of_other_jobs_leave_a_duplicate_wanted(self):
        self.merge("ab")
        Job.objects.filter(Q(subject="z") | Q(state="leased", queue=self.queue.name)).cancel()
        Job.objects.filter(
            Q(subject="z") | Q(available_at__lte=Now(), state="ready", priority=0)
        ).cancel()
        Job.objects.filter(state="leased").exclude(subject="vip").cancel()
        Job.objects.exclude(error_class="").cancel()
        about("a").cancel()
        self.run_later("b")

    def test_cancelling_by_id_or_queue_ends_the_work(self):
        for remove in (lambda jobs: rows(jobs[0]).cancel(), lambda jobs: self.queue.jobs.cancel()):
            remove(self.merge("ab"))
            self.run_later()

    def test_work_that_has_begun_is_not_repeated(self):
        self.merge("ab")
        elapse(HOUR)
        self.lease("a")
        about("a").cancel()
        self.assertEqual(set(Job.objects.values_list("state", flat=True)), {"cancelled"})

    def test_duplicate_keeps_its_error_when_its_subject_is_cancelled(self):
        _, duplicate = self.merge("ab")
        about("b").cancel()
        self.assertTrue(rows(duplicate).get().error_class.endswith(".JobMerged"))
        self.run_later("a")


class RaceTests(GatesMixin, TransactionTestCase):
    def setUp(self):
        super().setUp()
        if connection.vendor == "sqlite":
            self.skipTest("SQLite has one writer: all wait for it")
        for name in "abc":
            self.queue.enqueue(name, subject=name, unique=Unique(key="statement"), delay=HOUR)
        admit()

    @mock.patch.object(heirs, "LOCK_WAIT", DEADLINE)
    def test_duplicate_that_is_locked_briefly_is_the_heir(self):
        is_waiting = Event()
        with mock.patch.object(heirs, "time", wraps=heirs.time) as clock:
            clock.sleep = lambda seconds: is_waiting.set()
            with transaction.atomic():
                list(Job.objects.filter(pk=about("b").get().pk).select_for_update())
                other = Elsewhere(about("a").cancel)
                self.assertTrue(is_waiting.wait(DEADLINE))
            other.answer()
        self.assertEqual([job.subject for job in Job.objects.filter(state="ready")], ["b"])

    def test_duplicate_that_another_transaction_is_cancelling_is_no_heir(self):
        with transaction.atomic():
            about("b").cancel()
            # It doesn't wait for this transaction, which could be waiting for it.
            self.assertEqual(elsewhere(about("a").cancel), 1)
        self.assertEqual([job.subject for job in Job.objects.filter(state="ready")], ["c"])
