"""The backfill, the onboarding and the wait for a payment."""

from smtplib import SMTPRecipientsRefused

from django.contrib.auth import get_user_model
from resumable_jobs.tasks import lowercase_emails, onboard, ship

from django_nobroker import send
from tests.docs.bad_day.service import mail
from tests.docs.bad_day.story import Story

User = get_user_model()


class Backfill(Story):
    def test_job_runs_twice_beside_a_lagging_replica(self):
        self.user("ANN")
        self.user("BOB")
        lowercase_emails.enqueue()
        with self.each_job_twice(), self.lagging_replica():
            self.settle()
        emails = User.objects.values_list("email", flat=True)
        self.assertCountEqual(emails, ["ann@example.com", "bob@example.com"])


class Onboarding(Story):
    def setUp(self):
        super().setUp()
        onboard.enqueue(str(self.user("ann", is_active=False).pk))

    def assert_sent(self, *subjects):
        self.assertEqual([subject for _, subject, _ in mail.ledger], [*subjects])

    def test_job_runs_twice(self):
        with self.each_job_twice():
            self.settle()
        self.assert_sent("Welcome", "Three tips")

    def test_only_the_mail_with_the_lost_answer_is_repeated(self):
        self.work()
        mail.lose_answer()
        self.settle()
        self.assert_sent("Welcome", "Three tips", "Three tips")

    def test_replica_lags(self):
        with self.lagging_replica():
            self.work()
        self.assert_sent("Welcome")

    def test_user_is_deleted_during_the_sleep(self):
        self.work()
        User.objects.all().delete()
        self.settle()
        self.assert_sent("Welcome")

    def test_user_is_deactivated_during_the_sleep(self):
        self.work()
        User.objects.update(is_active=False)
        self.settle()
        self.assert_sent("Welcome")
        self.assertFalse(User.objects.get().is_active)

    def test_address_changes_during_the_sleep(self):
        self.work()
        User.objects.update(email="new@example.com")
        self.settle()
        self.assertEqual([to for to, _, _ in mail.ledger], ["ann@example.com", "new@example.com"])

    def test_refused_address_makes_one_dead_letter(self):
        mail.refuse(SMTPRecipientsRefused({}))
        self.settle(dead=1)
        self.assertEqual({subject for _, subject, _ in mail.requests}, {"Welcome"})


class Shipping(Story):
    def setUp(self):
        super().setUp()
        self.result = ship.enqueue()

    def pay(self, method):
        return send(self.result, "paid", {"method": method})

    def outcome(self):
        self.result.refresh()
        return self.result.return_value

    def test_webhook_is_early_and_repeated_and_job_runs_twice(self):
        self.assertEqual([self.pay("card"), self.pay("cash")], [1, 0])
        with self.each_job_twice():
            self.settle()
        self.assertEqual(self.outcome(), "paid by card")

    def test_payment_after_the_timeout_is_dropped(self):
        self.settle(time_out=True)
        self.assertEqual(self.pay("card"), 0)
        self.settle()
        self.assertEqual(self.outcome(), "not paid")
