"""The recipe for a button in the admin, as pasted, enqueues only for a permitted POST."""

import re

from django.test import tag

from .pages import page
from .project import GuideTestCase

MODELS = """
from django.db import models

class Order(models.Model):
    pass
"""
TASKS = """
@task
def sales_report(days):
    return days
"""
CLICKS = """
import re
from urllib.parse import urljoin

from django.contrib.auth.models import Permission, User
from django.test import Client
from django_nobroker import Job
from django_nobroker.testing import advance, run_due

LIST = "/admin/shop/order/"
result = {}

def log_in(permission):
    user = User.objects.create_user(permission, is_staff=True)
    user.user_permissions.add(Permission.objects.get(codename=permission))
    client = Client(SERVER_NAME="localhost", enforce_csrf_checks=True)
    client.force_login(user)
    return client

def record(name, response):
    result[name] = [response.status_code, Job.objects.count()]
    return response.text

editor, viewer = log_in("change_order"), log_in("view_order")
html = editor.get(LIST).text
form = re.search('<form method="post" action="(report/)">.*?value="(.+?)"', html, re.DOTALL)
url, token = urljoin(LIST, form[1]), {"csrfmiddlewaretoken": form[2]}

result["viewer sees it"] = "Start report" in viewer.get(LIST).text
own_token = {"csrfmiddlewaretoken": viewer.cookies["csrftoken"].value}
record("viewer", viewer.post(url, {"days": 7, **own_token}))
record("get", editor.get(url, {"days": 7}))
record("no token", editor.post(url, {"days": 7}))
text = record("invalid", editor.post(url, {"days": 0, **token}, follow=True))
result["error is shown"] = "greater than or equal to 1" in text
text = record("valid", editor.post(url, {"days": 7, **token}, follow=True))
result["success is shown"] = "has been enqueued" in text

# A worker is quicker than the second click of a double click.
run_due()
editor.post(url, {"days": 7, **token})
editor.post(url, {"days": 30, **token})
advance(60)
run_due()
result["reports"] = sorted(int(job.result) for job in Job.objects.filter(state="done"))
"""


@tag("any-database")
class AdminButtonTests(GuideTestCase):
    def test_button_starts_one_report_for_a_valid_post_with_the_permission(self):
        self.start("admin-button", files={"shop.models": MODELS, "shop.tasks": TASKS})
        guide = page("docs/how-to/admin-button.md")
        template = self.root / re.search(r"`(\S+\.html)`", guide.prose)[1]
        template.parent.mkdir(parents=True)
        template.write_text(guide.of("html")[0].text, "utf-8")
        expected = {
            "viewer sees it": False,
            "viewer": [403, 0],
            "get": [405, 0],
            "no token": [403, 0],
            "invalid": [200, 0],
            "error is shown": True,
            "valid": [200, 1],
            "success is shown": True,
            "reports": [7, 30],
        }
        self.assertEqual(self.shell(CLICKS), expected)
