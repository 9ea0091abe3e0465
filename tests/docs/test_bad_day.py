"""The kit that plays bad days."""

from django.test import tag

from .bad_day.site import UUID_KEY, BadDayTestCase

FILES = {
    "shop.models": f"""
from django.db import models

class Order(models.Model):
    {UUID_KEY}
    name = models.TextField()
""",
    "shop.tasks": """
from django.core.mail import send_mail
from django_nobroker import task
from tests.docs.bad_day.service import service
from .models import Order

@task(max_attempts=3)
def ship(pk):
    order = Order.objects.get(pk=pk)
    service(order.name)
    order.refresh_from_db()
    send_mail("Shipped", order.name, None, ["ann@example.com"])
""",
}


class KitTests(BadDayTestCase):
    def test_each_event_has_its_effect(self):
        self.play("uninstall", "tests.docs.stories.kit.Events", files=FILES)

    @tag("faults")
    def test_tenants(self):
        self.play("uninstall", "tests.docs.stories.kit.Tenants", files=FILES, tenants=True)
