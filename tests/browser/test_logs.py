"""A job's log on its page."""

import threading

from django.apps import apps
from django.contrib.auth.management import create_permissions

from django_nobroker import Job, task
from tests.support.admin.users import staff
from tests.support.logs import logger, store_logs
from tests.support.work import DEADLINE, Background, worker

from .pictures import Pictures
from .stage import PHONE, BrowserTestCase

may_finish = threading.Event()


@task
def ship_order(order_id, api_key):
    logger.info("Shipping order %s, with 3 items.", order_id)
    logger.info("POST https://carrier.example/labels?api_key=%s", api_key)
    logger.warning("The carrier has no express slot today. Trying standard delivery.")
    may_finish.wait(DEADLINE)
    logger.info("Printed label 00340434161.")
    logger.info("Sent the tracking link to the customer.")


class LogTests(BrowserTestCase):
    def test_lines_appear_without_a_reload(self):
        store_logs(self)
        may_finish.clear()
        ship_order.enqueue(order_id=4711, api_key="live-4f9a2c71")
        Job.objects.update(id=812)
        create_permissions(apps.get_app_config("nobroker"), verbosity=0)
        page = self.open("nobroker_job_change", 812, user=staff("view_job", name="ann"))
        log = page.get_by_role("region", name="Log", exact=True)
        with Background(worker()):
            self.see(log).to_contain_text("no express slot", timeout=DEADLINE * 1000)
            self.see(page.locator(".nobroker-badge")).to_have_text("Running")
            may_finish.set()
            self.see(log).to_contain_text("Sent the tracking link")
        self.see(page.locator(".nobroker-badge")).to_have_text("Done")
        self.see(log).to_contain_text("api_key=●●●●●●")
        Job.objects.update(task="shop.tasks.ship_order", leased_by="worker-1")
        page.set_viewport_size({"width": 1280, "height": 520})
        page.reload()
        page.locator("#toggle-nav-sidebar").click()
        page.get_by_role("heading", name="Log", exact=True).click()
        Pictures().take(page, "log")
        page.set_viewport_size(PHONE)
        self.assertEqual(page.evaluate("document.documentElement.scrollWidth"), PHONE["width"])
