"""The pages: what a request writes and what it enqueues commit together, or not at all."""

import re

from django.contrib.auth.models import User
from django.core import mail
from django.test import TestCase, TransactionTestCase, tag
from django.utils import timezone, translation

from django_nobroker import Queue
from django_nobroker.models import Job
from testproject.demo import visitors
from testproject.shop.models import Order, Product
from tests.shop.scene import Shop
from tests.support.rows import alter

WORDS = "correct horse battery staple"
FORM = {
    "username": "ada",
    "email": "ada@customers.example",
    "password1": WORDS,
    "password2": WORDS,
}


class SignUp(Shop):
    """The cases; inside a test's transaction, and with commits of their own."""

    def test_sign_up_writes_the_user_and_enqueues_the_mail(self):
        answer = self.client.post("/signup/", FORM)
        self.assertRedirects(answer, "/", fetch_redirect_response=False)
        user = User.objects.get()
        job = Job.objects.get()
        self.assertEqual((job.queue, job.payload), ("emails", {"mail": "welcome", "user": user.pk}))
        self.assertEqual((job.state, job.subject), ("ready", f"auth.user:{user.pk}"))
        self.assertEqual(self.client.get("/").context["user"], user)

    def test_second_request_of_a_double_click_logs_in(self):
        self.client_class().post("/signup/", FORM)
        other = FORM | dict.fromkeys(("password1", "password2"), "some other words")
        self.assertContains(self.client.post("/signup/", other), "already exists")
        self.assertEqual(self.client.post("/signup/", FORM).status_code, 302)
        self.assertEqual(self.client.get("/").context["user"], User.objects.get())
        self.assertEqual(Job.objects.count(), 1)

    @tag("lengthy")
    def test_second_sign_up_corrects_the_address(self):
        self.client_class().post("/signup/", FORM | {"email": "ada@custmers.example"})
        self.work()
        self.assertContains(self.client.post("/signup/", FORM | {"email": "ada"}), "valid email")
        self.assertEqual(self.client.post("/signup/", FORM).status_code, 302)
        self.work()
        self.assertEqual(User.objects.get().email, FORM["email"])
        self.assertEqual([sent.to for sent in mail.outbox[1:]], [[FORM["email"]]])

    @tag("lengthy")
    def test_address_stays_without_the_password_or_a_change(self):
        self.client_class().post("/signup/", FORM)
        other = dict.fromkeys(("password1", "password2"), "some other words")
        self.client.post("/signup/", FORM | other | {"email": "sam@customers.example"})
        self.client.post("/signup/", FORM | {"email": "ada@CUSTOMERS.example"})
        self.assertEqual((User.objects.get().email, Job.objects.count()), (FORM["email"], 1))

    def test_the_mail_is_sent_by_the_worker(self):
        self.client.post("/signup/", FORM)
        self.assertEqual(mail.outbox, [])
        self.assertEqual(self.work().succeeded, 1)
        [sent] = mail.outbox
        self.assertEqual(sent.to, ["ada@customers.example"])
        self.assertIn("Welcome to The Orchard, ada", sent.subject)

    def test_failed_request_leaves_no_user_or_job(self):
        self.assertEqual(visitors.fail_to_sign_up(), 500)
        self.assertFalse(User.objects.exists())
        self.assertFalse(Job.objects.exists())

    @tag("lengthy")
    def test_invalid_form_leaves_no_user_or_job(self):
        answer = self.client.post("/signup/", FORM | {"password2": "something else"})
        self.assertEqual(answer.status_code, 200)
        self.assertFalse(User.objects.exists())
        self.assertFalse(Job.objects.exists())


class SignUpTests(SignUp, TestCase):
    pass


@tag("exhaustive")
class CommittedSignUpTests(SignUp, TransactionTestCase):
    pass


@tag("exhaustive")
class OrderTests(Shop, TestCase):
    def setUp(self):
        super().setUp()
        self.apples = self.product()
        Job.objects.all().delete()
        self.client.force_login(self.customer())

    def buy(self, quantity=2):
        return self.client.post("/", {f"product-{self.apples.pk}": quantity})

    def test_purchase_writes_the_order_and_enqueues_its_jobs(self):
        answer = self.buy()
        order = Order.objects.get()
        self.assertRedirects(answer, f"/orders/{order.pk}/")
        self.assertEqual([line.quantity for line in order.lines.all()], [2])
        jobs = {job.queue: job for job in Job.objects.all()}
        self.assertEqual(set(jobs), {"emails", "webhooks"})
        for job in jobs.values():
            self.assertEqual(job.subject, f"shop.order:{order.pk}")
            self.assertEqual(job.payload["order"], order.pk)

    def test_double_click_places_one_order(self):
        form = {"token": self.client.get("/").context["form"]["token"].value()}
        answers = [self.client.post("/", form | {f"product-{self.apples.pk}": 2}) for _ in "12"]
        self.assertEqual(
            {answer.url for answer in answers}, {Order.objects.get().get_absolute_url()}
        )
        self.assertEqual(Job.objects.count(), 2)
        # The customer goes back, and chooses something else.
        self.client.post("/", form | {f"product-{self.apples.pk}": 3})
        self.assertEqual(Order.objects.count(), 2)

    def test_order_page_says_that_the_webhook_has_died(self):
        url = self.buy().url
        self.assertContains(self.client.get(url), "the warehouse is being told")
        alter(Job.objects.get(queue="webhooks"), state="dead", finished_at=timezone.now())
        self.assertContains(self.client.get(url), "the warehouse could not be told")
        Job.objects.filter(queue="webhooks").delete()
        self.assertContains(self.client.get(url), "the warehouse could not be told")

    def test_invalid_quantity_creates_no_order(self):
        for quantity in ("", 0, -1, 100, "many"):
            with self.subTest(quantity=quantity):
                self.assertEqual(self.buy(quantity).status_code, 200)
        self.assertFalse(Order.objects.exists())
        self.assertFalse(Job.objects.exists())

    def test_anonymous_user_is_asked_to_log_in(self):
        self.client.logout()
        self.assertRedirects(self.buy(), "/login/?next=/")
        self.assertFalse(Order.objects.exists())

    def test_order_page_lists_its_jobs(self):
        self.buy()
        order = Order.objects.get()
        page = self.client.get(f"/orders/{order.pk}/")
        self.assertContains(page, "emails")
        self.assertContains(page, "http-equiv")
        job = Job.objects.get(queue="webhooks")
        Queue("webhooks").nack(Queue("webhooks").lease_one(), error="<b>no</b>", delay=3600)
        alter(job, priority=1)
        page = self.client.get(f"/orders/{order.pk}/")
        self.assertContains(page, "&lt;b&gt;no&lt;/b&gt;")
        self.assertNotContains(page, "<b>no</b>")

    def test_nobody_sees_the_orders_of_others(self):
        self.buy()
        order = Order.objects.get()
        self.assertContains(self.client.get("/orders/"), f"No. {order.pk}")
        self.client.force_login(self.customer("mallory"))
        self.assertEqual(self.client.get(f"/orders/{order.pk}/").status_code, 404)
        self.assertNotContains(self.client.get("/orders/"), f"No. {order.pk}")


class ChangedCatalogueTests(Shop, TestCase):
    """The catalogue changes while a customer has its page open."""

    def setUp(self):
        super().setUp()
        self.apples = Product.objects.create(name="Apples", price="2.40")
        self.pears = Product.objects.create(name="Pears", price="2.90")
        self.client.force_login(self.customer())
        self.page = self.client.get("/")

    def buy(self, *products):
        hidden = re.findall(r'type="hidden" name="(\S+)" value="(\S+?)"', self.page.text)
        form = {f"product-{product.pk}": "" for product in (self.apples, self.pears)}
        form |= {f"product-{product.pk}": 2 for product in products}
        self.page = self.client.post("/", form | dict(hidden))
        return self.page

    @tag("lengthy")
    def test_changed_price_must_be_confirmed(self):
        Product.objects.filter(name="Apples").update(price="3.00")
        self.assertContains(self.buy(self.apples), "The price of Apples has changed to € 3.00")
        self.assertFalse(Order.objects.exists())
        self.buy(self.apples)
        self.assertEqual(Order.objects.get().total, 6)

    def test_deleted_product_stops_the_order(self):
        Product.objects.filter(name="Pears").delete()
        self.assertContains(self.buy(self.apples, self.pears), "no longer sold")
        self.assertFalse(Order.objects.exists())

    def test_other_products_and_the_number_format_do_not_matter(self):
        with translation.override("de"):
            self.page = self.client.get("/")
        Product.objects.filter(name="Pears").delete()
        self.assertEqual(self.buy(self.apples).status_code, 302)


@tag("exhaustive")
class CatalogueTests(Shop, TestCase):
    def test_new_product_enqueues_its_thumbnails(self):
        product = self.product()
        jobs = list(Job.objects.order_by("id"))
        self.assertEqual(
            [job.payload for job in jobs],
            [{"product": product.pk, "width": width} for width in (96, 360)],
        )
        self.assertContains(self.client.get("/"), "Apples")
        self.work()
        self.assertContains(self.client.get("/"), f"thumbnails/{product.pk}-360")

    def test_stocking_enqueues_all_thumbnails(self):
        visitors.stock()
        self.assertEqual(Queue("thumbnails").stats().ready, 16)
