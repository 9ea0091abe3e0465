"""The shop's batch and its debounced task."""

from django.contrib import admin
from django.contrib.auth.models import User
from django.contrib.messages import get_messages
from django.core import mail
from django.core.files.storage import default_storage
from django.test import TestCase, tag
from django.urls import path, reverse

from django_nobroker import Job
from testproject import settings as project
from tests.gates.base import elapse
from tests.shop.scene import Shop

urlpatterns = [path("admin/", admin.site.urls)]


class AdminTests(Shop, TestCase):
    def setUp(self):
        super().setUp()
        self.enterContext(self.settings(ROOT_URLCONF=__name__, MIDDLEWARE=project.MIDDLEWARE))
        self.client.force_login(User.objects.create_superuser("staff", "staff@example.org"))
        self.apples = self.product()
        self.work()

    @tag("lengthy")
    def test_the_email_follows_all_thumbnails(self):
        data = {"action": "remake", "_selected_action": self.apples.pk}
        url = reverse("admin:shop_product_changelist")
        data["token"] = self.client.get(url).context["action_form"]["token"].value()
        for _click in range(2):
            self.client.post(url, data)
        self.assertEqual(self.work(exclude=["thumbnails"]).succeeded, 0)
        self.assertEqual(self.work().succeeded, 3)
        self.assertEqual(mail.outbox[0].to, ["staff@example.org"])

    def test_admin_without_an_address_is_promised_no_email(self):
        User.objects.update(email="")
        data = {"action": "remake", "_selected_action": self.apples.pk}
        response = self.client.post(reverse("admin:shop_product_changelist"), data)
        [message] = get_messages(response.wsgi_request)
        self.assertIn("no email, because your account has no address", str(message))
        self.assertFalse(Job.objects.filter(queue="newsletter").exists())

    @tag("exhaustive")
    def test_several_edits_publish_the_prices_once(self):
        url = reverse("admin:shop_product_change", args=[self.apples.pk])
        for price in ("3.00", "4.00"):
            self.client.post(url, {"name": "Apples", "price": price})
        elapse(11)
        self.assertEqual(self.work().succeeded, 1)
        with default_storage.open("prices.txt") as file:
            self.assertEqual(file.read(), b"Apples: 4.00 EUR\n")
