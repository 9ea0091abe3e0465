"""The commands, the admin and the HTTP API. Each call returns its output, or raises an error."""

import html
import re
from functools import cache
from io import StringIO

from django.conf import settings
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client

from benchmarks.harness.pages import Page

ADMIN = "/admin/nobroker/"
# Much cheaper than an HTML parser, whose time would count as the admin's.
HIDDEN = re.compile(r'<input type="hidden" name="([^"]+)" value="([^"]*)"')


def command(*words, name="nobroker"):
    """Run a management command in this process."""
    output = StringIO()
    call_command(name, *map(str, words), stdout=output, stderr=output)
    return output.getvalue()


def burst():
    """Run a default worker until no job is due."""
    command("--burst", "--verbosity=0", name="nobroker_work")


@cache
def _browser():
    client = Client()
    client.force_login(User.objects.create_superuser("ann"))
    return client


@cache
def _program():
    return Client(headers={"Authorization": f"Bearer {settings.TOKEN}"})


def _checked(response, *statuses):
    if response.status_code not in statuses:
        raise RuntimeError(f"{response.request['PATH_INFO']} answered {response.status_code}.")
    return response


def page(path):
    """Open a page of the admin."""
    return _checked(_browser().get(ADMIN + path), 200).text


def press(path, **fields):
    """Submit a form of the admin, and confirm if it asks."""
    return _confirm(path, _browser().post(ADMIN + path, fields), {})


def act(path, action, job, **fields):
    """Apply an action to all jobs of a list, which includes `job`."""
    return _confirm(path, Page(ADMIN + path, action, job.id).ask(_browser()), fields)


def _confirm(path, response, fields):
    """Submit each confirmation and progress page, until a redirect or a download."""
    while response.status_code == 200 and "html" in response["Content-Type"]:
        hidden = {name: html.unescape(value) for name, value in HIDDEN.findall(response.text)}
        if not {"plan", "confirmed"} & hidden.keys():
            raise RuntimeError(f"{path} answered with a page that isn't a confirmation.")
        response = _browser().post(ADMIN + path, hidden | fields)
    # No page shows the messages, so they would pile up.
    _browser().cookies.pop("messages", None)
    return _checked(response, 200, 302).getvalue().decode()


def get(path):
    """Read from the HTTP API or a monitoring URL."""
    return _checked(_program().get(path), 200).text


def post(path, **body):
    """Call the HTTP API, and return the decoded answer."""
    response = _program().post(f"/api/v1/{path}", body, content_type="application/json")
    return _checked(response, 200, 201).json()


def delete(path):
    """Delete through the HTTP API."""
    _checked(_program().delete(f"/api/v1/{path}"), 200)
