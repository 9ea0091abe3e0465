"""A customer imports contacts in the shop, and a manager approves them."""

from unittest import mock
from uuid import uuid4

from django.contrib.auth.models import Permission, User
from django.test import modify_settings

from django_nobroker import Queue
from testproject.shop.imports import directory
from testproject.shop.models import Contact, Order, Upload
from testproject.shop.ordering import place_order
from tests.shop.scene import Shop
from tests.shop.spreadsheets import FILES
from tests.support.work import Background, eventually, worker

from .stage import DESK, PATIENCE, PHONE, BrowserTestCase

# Sends the form twice at once, as a double click on a slow connection does.
SUBMIT_TWICE = """button => Promise.all([1, 2].map(() =>
    fetch(location.href, {method: "POST", body: new FormData(button.form)})
        .then(answer => answer.url)
))"""


# That policy is for the admin. The shop has its icon inline.
@modify_settings(MIDDLEWARE={"remove": "tests.browser.stage.strict"})
class ImportTests(Shop, BrowserTestCase):
    def setUp(self):
        super().setUp()
        self.lookup = self.enterContext(mock.patch.object(directory, "find_company"))
        self.lookup.return_value = "Acme"
        self.page = self.visit(self.customer(), PHONE)

    def visit(self, user, viewport=DESK):
        context = self.chromium.new_context(viewport=viewport)
        self.addCleanup(context.close)
        context.set_default_timeout(PATIENCE)
        if user is not None:
            self.client.cookies.clear()
            context.add_cookies([self.session_of(user)])
        page = context.new_page()
        self.watch(page)
        page.goto(self.live_server_url)
        return page

    def working(self):
        return Background(worker(None, None, burst=False))

    def choose(self, file):
        """Choose a file in the form, and return its button."""
        self.page.get_by_role("link", name="Import contacts").click()
        payload = {"name": file.name, "mimeType": "text/csv", "buffer": file.content}
        self.page.get_by_label("File").set_input_files(payload)
        return self.page.get_by_role("button", name="Import")

    def test_each_file_is_imported_or_refused_with_its_reason(self):
        page = self.page
        with self.working():
            for file in FILES:
                self.choose(file).click()
                status = "Refused" if file.is_refused else "Review"
                self.see(page.get_by_role("status")).to_have_text(status)
                self.see(page.get_by_role("main")).to_contain_text(file.reason)
                contacts = Upload.objects.latest("pk").contacts.order_by("pk")
                self.assertEqual([contact.email for contact in contacts], file.emails)
        page.get_by_role("link", name="Import contacts").click()
        self.see(page.get_by_role("row")).to_have_count(1 + len(FILES))
        self.assertEqual(page.evaluate("document.documentElement.scrollWidth"), PHONE["width"])

    def test_customer_finds_watches_and_cancels_an_import(self):
        page = self.page
        self.lookup.side_effect = ["Acme", directory.TooManyRequests(3600)]
        self.choose(FILES[0]).click()
        page.get_by_role("link", name="Import contacts").click()
        page.get_by_role("link", name="No. ").click()
        self.see(page.get_by_text("0 of 1 jobs done")).to_be_visible()
        with self.working():
            self.see(page.get_by_text("2 of 3 jobs done")).to_be_visible()
            page.get_by_role("button", name="Cancel").click()
            self.see(page.get_by_role("status")).to_have_text("Cancelled")
            eventually(lambda: not Contact.objects.exists())

    def test_manager_finds_and_approves_an_import_that_nobody_else_can_read(self):
        mia = self.customer("mia")
        mia.user_permissions.add(Permission.objects.get(codename="approve_upload"))
        manager = self.visit(mia)
        with self.working():
            self.choose(FILES[0]).click()
            self.see(self.page.get_by_text("Can approve uploads")).to_be_visible()
            manager.get_by_role("link", name="Approvals").click()
            manager.get_by_role("link", name="No. ").click()
            manager.get_by_role("button", name="Approve").click()
            self.see(manager.get_by_role("status")).to_have_text("Approved")
        link = self.page.get_by_role("link", name=FILES[0].name).get_attribute("href")
        readers = [self.page, manager, self.visit(self.customer("sam")), self.visit(None)]
        with self.assertLogs("django.request", "WARNING"):
            for path, expected in [
                (link, [200, 200, 404, 302]),
                (f"/media/{Upload.objects.get().file.name}", [404] * 4),
            ]:
                url = self.live_server_url + path
                statuses = [page.request.get(url, max_redirects=0).status for page in readers]
                self.assertEqual(statuses, expected)

    def test_double_clicks_make_one_order_and_one_import(self):
        self.product()
        self.page.reload()
        self.page.get_by_label("Apples").fill("2")
        urls = self.page.get_by_role("button", name="Place the order").evaluate(SUBMIT_TWICE)
        self.assertEqual(urls, [self.live_server_url + Order.objects.get().get_absolute_url()] * 2)
        urls = self.choose(FILES[0]).evaluate(SUBMIT_TWICE)
        self.assertEqual(urls, [self.live_server_url + Upload.objects.get().get_absolute_url()] * 2)

    def test_order_with_an_error_fits_a_phone(self):
        order = place_order(User.objects.get(), {}, uuid4())
        queue = Queue("webhooks")
        queue.nack(queue.lease_one(), error=ConnectionRefusedError("The warehouse is closed."))
        self.page.goto(self.live_server_url + order.get_absolute_url())
        self.see(self.page.get_by_text("The warehouse is closed.")).to_be_visible()
        self.assertEqual(self.page.evaluate("document.documentElement.scrollWidth"), PHONE["width"])
