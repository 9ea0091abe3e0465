"""The guide to erasing a user."""

from uuid import UUID

from accounts.erasure import delete_account
from accounts.models import Member
from accounts.tasks import send_summary, subscribe
from accounts.tests import tables_with
from django.contrib.auth.models import Group
from django.core.management import call_command
from django.db.models.signals import post_delete

from django_nobroker import Job, task
from tests.docs.bad_day.service import mail, service
from tests.docs.bad_day.story import Story

USER = "accounts.Member:{user_id}"
DELETION = ("delete", "berta@example.com")


@task(subject=USER, ordered=USER)
def charge(user_id):
    service("charge", idempotency_key=user_id)
    Group.objects.create(name="booked")


@task(subject=USER)
def remove_from_index(user_id):
    service("remove from index")


class Erasure(Story):
    def setUp(self):
        super().setUp()
        self.berta = self.user("berta")
        self.key = str(self.berta.pk)
        subscribe(self.berta)

    def assert_erased(self):
        self.assertEqual([*tables_with("berta"), *tables_with(self.key)], [])

    def test_second_click_deletes_nothing_more(self):
        send_summary.enqueue(self.key)
        send_summary.enqueue(str(self.user("ann").pk))
        delete_account(self.berta)
        delete_account(self.berta)
        self.settle()
        self.assertEqual(service.ledger, [DELETION])
        self.assertEqual([recipient for recipient, _, _ in mail.ledger], ["ann@example.com"])
        self.assert_erased()

    def test_job_runs_twice(self):
        delete_account(self.berta)
        with self.each_job_twice():
            self.settle()
        self.assertEqual(service.ledger, [DELETION])
        self.assertEqual([*tables_with("berta")], [])

    def test_answer_is_lost(self):
        delete_account(self.berta)
        service.lose_answer()
        self.settle()
        self.assertEqual(service.ledger, [DELETION] * 2)
        self.assert_erased()

    def test_replica_lags(self):
        delete_account(self.berta)
        with self.lagging_replica():
            self.work()
        self.assertEqual(service.ledger, [DELETION])
        self.assert_erased()

    def test_charge_whose_answer_was_lost_is_booked_first(self):
        charge.enqueue(self.key)
        service.lose_answer()
        self.work()
        delete_account(self.berta)
        self.settle()
        self.assertEqual((service.ledger, Group.objects.count()), ([("charge",), DELETION], 1))
        self.assert_erased()

    def test_job_that_the_deletion_enqueues_runs(self):
        def enqueue(instance, **kwargs):
            remove_from_index.enqueue(str(instance.pk))

        post_delete.connect(enqueue, Member)
        self.addCleanup(post_delete.disconnect, enqueue, Member)
        delete_account(self.berta)
        self.settle()
        self.assertEqual(service.ledger, [DELETION, ("remove from index",)])

    def test_user_stays_locked_out_while_the_service_refuses(self):
        service.refuse(PermissionError("Can't delete berta@example.com."))
        delete_account(self.berta)
        self.settle(dead=1)
        self.assertFalse(Member.objects.get().is_active)
        service.refuse(None)
        Job.objects.dead().retry()
        self.settle()
        self.assertEqual(service.ledger, [DELETION])
        self.assert_erased()


class SeparateDatabase(Story):
    databases = Story.databases | {"jobs"}

    @classmethod
    def setUpClass(cls):
        call_command("migrate", "nobroker", database="jobs", verbosity=0)
        super().setUpClass()

    def test_service_is_told_and_no_job_stays(self):
        berta = self.user("berta")
        send_summary.enqueue(str(berta.pk))
        with self.captureOnCommitCallbacks(execute=True):
            delete_account(berta)
        self.settle()
        self.assertEqual((service.ledger, Member.objects.count()), ([DELETION], 0))
        self.assertFalse(Job.objects.filter(task__startswith="accounts").exists())


class Tenants(Story):
    def test_other_tenants_user_with_the_same_id_stays(self):
        users = {name: self.user(name, pk=UUID(int=1)) for name in self.tenants()}
        for name in self.tenants():
            if name == "acme":
                delete_account(users[name])
            send_summary.enqueue(str(users[name].pk))
        self.settle()
        self.assertEqual(service.ledger, [("delete", "acme@example.com")])
        self.assertEqual([recipient for recipient, _, _ in mail.ledger], ["globex@example.com"])
        self.assertEqual([Member.objects.count() for _ in self.tenants()], [0, 1])
