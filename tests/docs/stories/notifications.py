"""The guide to notifying users."""

from datetime import datetime
from smtplib import SMTPRecipientsRefused
from unittest import mock
from uuid import UUID
from zoneinfo import ZoneInfo

from django.utils import translation
from forum import pushes, tasks
from forum.models import Device, Post, Subscription

from django_nobroker import Job, forget
from django_nobroker.models import Schedule
from django_nobroker.testing import advance, enqueue_periodic
from tests.docs.bad_day.service import mail, service
from tests.docs.bad_day.story import Story

TOKYO = ZoneInfo("Asia/Tokyo")


def post(text, **fields):
    created = Post.objects.create(thread=1, text=text, **fields)
    tasks.notify_subscribers(created)
    return created


def mailed():
    return [body.split() for _, _, body in mail.ledger]


class Forum(Story):
    def setUp(self):
        super().setUp()
        self.aiko = self.user("aiko")
        self.clock = self.enterContext(mock.patch.object(tasks, "timezone"))
        self.set_hour(12)

    def subscribe(self, user, zone="Asia/Tokyo"):
        return Subscription.objects.create(user=user, thread=1, zone=zone)

    def set_hour(self, hour):
        self.clock.localtime.return_value = datetime(2030, 1, 7, hour, tzinfo=TOKYO)

    def wait(self, seconds):
        self.work(raise_errors=True)
        advance(seconds)
        self.work(raise_errors=True)


class Mails(Forum):
    def setUp(self):
        super().setUp()
        self.subscription = self.subscribe(self.aiko)

    def test_posts_of_ten_minutes_share_a_mail(self):
        post("a")
        self.wait(300)
        post("b")
        self.wait(310)
        post("c")
        self.wait(300)
        self.assertEqual(mailed(), [["a", "b"]])
        self.wait(310)
        self.assertEqual(mailed(), [["a", "b"], ["c"]])

    def test_mail_waits_until_morning(self):
        self.set_hour(23)
        post("a")
        self.wait(610)
        self.set_hour(7)
        self.wait(8 * 3600)
        self.assertEqual(mailed(), [])
        self.set_hour(8)
        self.wait(3610)
        self.assertEqual(mailed(), [["a"]])

    def test_post_commits_late(self):
        post("second", pk=UUID(int=2))
        self.settle()
        post("first", pk=UUID(int=1))
        self.settle()
        self.assertEqual(mailed(), [["second"], ["first"]])

    def test_replica_lacks_the_post(self):
        post("a")
        with self.lagging_replica():
            # The replica would have a subscription that is ten minutes old.
            tasks.mail_unread(self.subscription)
        self.assertEqual(mailed(), [["a"]])

    def test_replica_lacks_the_subscription(self):
        with self.lagging_replica():
            post("a")
        self.settle()
        self.assertEqual(mailed(), [["a"]])

    def test_user_who_waits_to_be_erased_gets_no_mail(self):
        post("a")
        tasks.send_digest.enqueue(str(self.aiko.pk))
        self.aiko.is_active = False
        self.aiko.save()
        self.settle()
        self.assertEqual(mailed(), [])

    def test_job_runs_twice(self):
        post("a")
        with self.each_job_twice():
            self.settle()
        self.assertEqual(mailed(), [["a"]])

    def test_lost_answer_repeats_the_mail(self):
        post("a")
        mail.lose_answer()
        self.settle()
        self.assertEqual(mailed(), [["a"], ["a"]])

    def test_post_arrives_during_the_mail(self):
        post("a")
        mail.meanwhile(lambda: post("b"))
        self.settle()
        self.assertEqual(mailed(), [["a"], ["b"]])

    def test_post_is_deleted(self):
        post("spam").delete()
        self.settle()
        self.assertEqual(mailed(), [])

    def test_user_unsubscribes_during_the_night(self):
        self.set_hour(23)
        post("a")
        self.wait(610)
        self.subscription.delete()
        self.set_hour(8)
        self.settle()
        self.assertEqual(mailed(), [])

    def test_user_unsubscribes_during_the_mail(self):
        post("a")
        mail.meanwhile(self.subscription.delete)
        self.settle()
        self.assertEqual((mailed(), Subscription.objects.count()), ([["a"]], 0))

    def test_refused_posts_stay_unread(self):
        mail.refuse(SMTPRecipientsRefused({}))
        post("a")
        self.settle(dead=1)
        mail.refuse(None)
        post("b")
        self.settle(dead=1)
        self.assertEqual(mailed(), [["a", "b"]])

    def test_forget_finds_the_jobs_and_the_digest(self):
        post("a")
        tasks.schedule_digest(self.aiko, "Asia/Tokyo")
        pushes.push_to(self.aiko, "one", "Hello")
        forget(self.aiko)
        self.assertFalse(Job.objects.filter(task__startswith="forum").exists())
        self.assertFalse(Schedule.objects.filter(task__startswith="forum").exists())

    def test_digest_is_sent_once_at_eight_in_the_users_zone(self):
        ben = self.user("ben")
        self.subscribe(ben, "Europe/Berlin")
        tasks.schedule_digest(self.aiko, "Asia/Tokyo")
        tasks.schedule_digest(ben, "Europe/Berlin")
        with mock.patch.object(tasks, "mail_new_posts"):
            post("a")
        enqueue_periodic(at=datetime(2030, 1, 7, 8, tzinfo=TOKYO))
        with self.each_job_twice():
            self.settle()
        self.assertEqual(mail.ledger, [("aiko@example.com", "New posts", "a")])


class Pushes(Forum):
    def push(self):
        for language, token in ("de", "one"), ("fr", "two"), ("en", "gone"):
            with translation.override(language):
                pushes.push_to(self.aiko, Device.objects.create(token=token).token, "Hello")

    def test_one_request_serves_all_and_a_gone_device_is_deleted(self):
        self.push()
        self.settle()
        self.assertEqual(service.ledger, [("one", "two", "gone")])
        self.assertCountEqual(Device.objects.values_list("token", flat=True), ["one", "two"])

    def test_lost_answer_repeats_each_message_once(self):
        self.push()
        service.lose_answer()
        self.settle()
        sent = [token for request in service.ledger for token in request]
        self.assertCountEqual(sent, ["one", "two", "gone"] * 2)


class Tenants(Forum):
    def test_each_tenant_gets_its_own_mail_and_request(self):
        for name in self.tenants():
            self.subscribe(self.aiko)
            post(name, pk=UUID(int=1))
            pushes.push_to(self.aiko, name, "Hello")
        self.settle()
        self.assertCountEqual(mailed(), [["acme"], ["globex"]])
        self.assertCountEqual(service.ledger, [("acme",), ("globex",)])
