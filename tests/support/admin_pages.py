"""Uses the admin as a browser does: by the links and forms in its HTML."""

import re
from collections import defaultdict
from html import unescape

from django.contrib.auth.models import Permission, User
from django.test import TestCase
from django.urls import reverse

# The queries of the bar of counts, unless there is a backlog.
BAR_QUERIES = 5
JOBS, LETTERS = "/admin/nobroker/job/", "/admin/nobroker/deadletter/"
CAUSES, RETRIES = f"{LETTERS}groups/", f"{JOBS}failing/"


def row_buttons(page):
    """Return what the button in each row of a list posts, by its action and its job's ID."""
    posts = {}
    for owner, name, value in re.findall(r' form="(.*?)" name="(.*?)" value="(.*?)"', page.text):
        form = re.search(f'<form method="post" id="{owner}">.*?</form>', page.text, re.DOTALL)[0]
        data = dict(re.findall(r'name="(.*?)" value="(.*?)"', form)) | {name: value}
        posts[data["action"], int(value.partition("_")[0])] = data
    return posts


class PageTestCase(TestCase):
    """Starts as a superuser."""

    def setUp(self):
        self.client.force_login(User.objects.create_superuser("root"))

    def log_in_with(self, *permissions):
        user = User.objects.create_user("operator", is_staff=True)
        user.user_permissions.set(Permission.objects.filter(codename__in=permissions))
        self.client.force_login(user)

    def click(self, page, text):
        """Follow the first link that contains the text."""
        links = re.findall(r'<a [^>]*href="([^"]*)"(.*?)</a>', page.text, re.DOTALL)
        url = unescape(next(url for url, inside in links if text in inside))
        path = page.wsgi_request.path if url.startswith("?") else ""
        return self.client.get(path + url, follow=True)

    def press(self, page, *texts):
        """Submit the first form that contains all these texts."""
        forms = re.findall(r'<form method="post".*?</form>', page.text, re.DOTALL)
        form = next(form for form in forms if all(text in form for text in texts))
        action = re.search(r' action="(.*?)"', form)
        url = unescape(action[1]) if action else page.wsgi_request.get_full_path()
        fields = re.findall(r'type="hidden" name="(.*?)" value="(.*?)"', form)
        data = defaultdict(list)
        for name, text in fields:
            data[name].append(unescape(text))
        return self.client.post(url, data, follow=True)

    def confirm(self, question):
        return self.press(question, 'type="submit"', "No, take me back")

    def listed(self, page):
        return {job.pk for job in page.context["cl"].result_list}


def act(client, action, ids):
    """Choose an action for these jobs, and confirm it."""
    url = reverse("admin:nobroker_job_changelist")
    data = {"action": action, "_selected_action": ids}
    plan = re.search(r'name="plan" value="(.*?)"', client.post(url, data).text)[1]
    client.post(url, {**data, "plan": plan})
