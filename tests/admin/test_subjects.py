"""The jobs about an object, on the object's own page; and the way back."""

from django.contrib.auth.models import User
from django.db import connection
from django.test import TestCase, tag
from django.test.utils import CaptureQueriesContext
from django.urls import reverse

from django_nobroker import Queue
from testproject.shop.models import Order
from tests.support.admin.jobs import SCRIPT, page
from tests.support.admin.users import staff


class RelatedJobsTests(TestCase):
    def setUp(self):
        self.order = Order.objects.create(customer=User.objects.create_user("ann"))
        self.address = reverse("admin:shop_order_change", args=[self.order.pk])
        self.client.force_login(staff("view_job", "view_order", "change_order"))

    def test_related_jobs_are_listed_newest_first_with_links(self):
        first, second = (Queue(name).enqueue({}, subject=self.order) for name in ("a", "b"))
        other = Queue().enqueue({}, subject=f"shop.order:{self.order.pk}0")
        text = self.client.get(self.address).content.decode()
        self.assertIn("Background jobs", text)
        self.assertLess(text.index(page(second)), text.index(page(first)))
        self.assertNotIn(page(other), text)

    def test_the_table_has_its_style_sheet(self):
        self.assertContains(self.client.get(self.address), "nobroker/subjects.css")

    @tag("lengthy")
    def test_related_jobs_are_limited_and_take_constant_queries(self):
        Queue("a").enqueue({}, subject=self.order)
        self.client.get(self.address)
        with CaptureQueriesContext(connection) as few:
            self.client.get(self.address)
        Queue("a").enqueue_many(range(40), subject=self.order)
        with self.assertNumQueries(len(few)):
            answer = self.client.get(self.address)
        self.assertContains(answer, "Only the newest")
        self.assertEqual(answer.content.decode().count("/nobroker/job/"), 10 + 1)

    def test_related_jobs_are_hidden_without_the_view_permission(self):
        job = Queue("a").enqueue({}, subject=self.order)
        for permission in ("view_order", "change_order"):
            self.client.force_login(staff(permission, name=permission))
            answer = self.client.get(self.address)
            self.assertNotContains(answer, "Background jobs")
            self.assertNotContains(answer, page(job))

    def test_add_page_has_no_related_jobs_and_saving_works(self):
        self.client.force_login(User.objects.create_superuser("root"))
        self.assertNotContains(self.client.get(reverse("admin:shop_order_add")), "Related jobs")
        values = {
            "customer": self.order.customer.pk,
            "placed_at_0": "2030-01-02",
            "placed_at_1": "03:04:05",
            "lines-TOTAL_FORMS": 0,
            "lines-INITIAL_FORMS": 0,
        }
        self.assertEqual(self.client.post(self.address, values).status_code, 302)
        self.order.refresh_from_db()
        self.assertEqual(self.order.placed_at.year, 2030)

    @tag("lengthy")
    def test_job_page_links_to_its_subject(self):
        job = Queue("a").enqueue({}, subject=self.order)
        self.assertContains(self.client.get(page(job)), f'href="{self.address}"')
        self.client.force_login(staff("view_job", name="viewer"))
        self.assertNotContains(self.client.get(page(job)), self.address)

    @tag("exhaustive")
    def test_job_page_opens_with_an_unresolvable_subject(self):
        subjects = ("x", "shop.order", "no.app:1", "a.b.c:1", ":", SCRIPT, "shop.orderline:1")
        for subject in (*subjects, "shop.order:", "shop.order:../../x"):
            job = Queue("a").enqueue({}, subject=subject)
            with self.subTest(subject=subject):
                self.assertEqual(self.client.get(page(job)).status_code, 200)
