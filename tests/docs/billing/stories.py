"""Subscribers' lives. `test_billing` runs these inside a project that has the guide's code."""

import logging
from datetime import UTC, datetime
from unittest import mock

from django.apps import apps
from django.conf import settings
from django.db import transaction
from django.test import TestCase, override_settings
from django.utils import timezone
from shop.models import Subscription
from shop.renewals import charge_card, save_schedule

from django_nobroker import Job
from django_nobroker.models import Schedule
from django_nobroker.testing import Clock, advance, run_for

from . import provider


def at(month, day, hour=9):
    return datetime(2028, month, day, hour, tzinfo=UTC)


def until(time):
    return run_for(time - timezone.now())


@transaction.atomic
def save(sub, **changes):
    vars(sub).update(changes)
    sub.save()
    save_schedule(sub)
    return sub


def subscribe(start, customer="ann", **fields):
    return save(Subscription(customer=customer, start=start, **fields))


@override_settings(NOBROKER={**settings.NOBROKER, "PERIODIC": {}})
class Story(TestCase):
    def setUp(self):
        logging.disable()
        provider.reset()
        self.enterContext(Clock(at(1, 10)))

    def assert_paid(self, end, *days):
        until(end)
        self.assertEqual(provider.paid("ann"), list(days))


class OneSite(Story):
    def test_year_that_begins_on_the_31st(self):
        subscribe(at(1, 31))
        days = [31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31]
        self.assert_paid(at(12, 31, 12), *(f"{n:02}-{day}" for n, day in enumerate(days, 1)))

    def test_job_runs_again_days_later(self):
        subscribe(at(1, 20))
        until(at(1, 20))
        job = Job.objects.get()
        advance(at(1, 25) - timezone.now())
        Job.objects.filter(pk=job.pk).update(state="ready", finished_at=None)
        self.assertEqual(run_for(0).succeeded, 1)
        self.assert_paid(at(2, 25), "01-20", "02-20")

    def test_second_click_while_the_first_payment_is_pending(self):
        sub = subscribe(timezone.now())
        for _ in range(2):
            charge_card.using(subject=sub).enqueue(sub.pk)
        with mock.patch("shop.provider.is_paid", return_value=False):
            self.assertEqual(run_for(0).succeeded, 2)
        self.assert_paid(at(2, 15), "01-10", "02-10")

    def test_answer_is_lost(self):
        provider.lost.add("01-20")
        subscribe(at(1, 20))
        self.assert_paid(at(2, 25), "01-20", "02-20")
        self.assertFalse(Job.objects.dead().exists())

    def test_card_is_declined_once(self):
        provider.declined.add("01-20")
        subscribe(at(1, 20))
        self.assert_paid(at(2, 25), "01-21", "02-20")

    def test_card_is_declined_for_a_month(self):
        provider.declined.update(f"01-{day}" for day in range(20, 32))
        subscribe(at(1, 20))
        self.assertEqual(until(at(2, 1)).dead, 1)
        self.assertEqual(len(provider.keys), 4)
        self.assert_paid(at(2, 25), "02-20")

    def test_customer_returns(self):
        sub = subscribe(at(1, 20))
        until(at(1, 25))
        save(sub, end=timezone.now())
        until(at(3, 4))
        save(sub, end=None)
        self.assert_paid(at(4, 25), "01-20", "03-20", "04-20")

    def test_customer_cancels_before_a_retry(self):
        provider.declined.add("02-20")
        sub = subscribe(at(1, 20))
        until(at(2, 20, 15))
        save(sub, end=timezone.now())
        self.assert_paid(at(4, 25), "01-20")

    def test_subscription_is_deleted_before_a_retry(self):
        provider.declined.add("01-20")
        sub = subscribe(at(1, 20))
        until(at(1, 20, 15))
        sub.delete()
        self.assert_paid(at(2, 25))
        self.assertEqual((Schedule.objects.count(), Job.objects.count()), (0, 0))

    def test_outage_skips_no_month(self):
        subscribe(at(1, 20))
        advance(at(2, 23) - timezone.now())
        self.assert_paid(at(3, 25), "02-23", "02-23", "03-20")


class TwoTenants(Story):
    def test_subscriptions_have_the_same_id_and_day(self):
        model = apps.get_model(settings.TENANT_MODEL)
        for name in ("acme", "globex"):
            tenant = model(schema_name=name)
            tenant.save(verbosity=0)
            with tenant:
                subscribe(at(1, 20), customer=name, pk=1)
        until(at(2, 25))
        for name in ("acme", "globex"):
            self.assertEqual(provider.paid(name), ["01-20", "02-20"], name)
