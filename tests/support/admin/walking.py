"""Finds every URL of the admin, and every form on a page, so that tests cover new ones."""

from html.parser import HTMLParser
from itertools import product
from typing import NamedTuple
from urllib.parse import urljoin

from django.apps import apps
from django.contrib import admin
from django.contrib.admin.utils import quote
from django.urls import reverse

from django_nobroker import Job, Queue
from django_nobroker.db.clock import Ahead
from django_nobroker.models import Ticket, WorkerProcess
from django_nobroker.reports.gates import Gate
from django_nobroker.transitions.gates import reservations
from tests.gates.base import admit
from tests.support.rows import HOUR


def every_url(*, job, batch, task, queue):
    """Return a URL for each named pattern. One with a new kind of argument raises KeyError."""
    objects = {
        "job": job.pk,
        "deadletter": job.pk,
        "batchrecord": batch.id,
        "queuecontrol": queue,
        "keycontrol": "limit:erp",
        "schedule": "report",
        "workerprocess": "web-1",
    }
    samples = {
        "pk": [job.pk],
        "action": ["retry"],
        "which": ["payload", "error", "result"],
        "task": [quote(task)],
        "slug": [Gate("limit:erp").slug],
    }
    urls = []
    for model in filter(admin.site.is_registered, apps.get_app_config("nobroker").get_models()):
        for pattern in admin.site.get_model_admin(model).get_urls():
            if not pattern.name:
                continue
            names = pattern.pattern.converters
            if "object_id" in names:
                samples["object_id"] = [quote(objects[model._meta.model_name])]
            arguments = product(*(samples[name] for name in names))
            urls += [reverse(f"admin:{pattern.name}", args=args) for args in arguments]
    return urls


def stop_one():
    """Return a job that was cancelled while it ran, on a worker with one slot."""
    WorkerProcess.objects.create(identity="web-1", queues="*", concurrency=1, pid=1, host="web")
    job = Queue("slow").enqueue(None)
    admit()
    Queue("slow").lease_one()
    Job.objects.filter(pk=job.pk).update(leased_by="web-1")
    Job.objects.filter(pk=job.pk).cancel()
    # However long a test takes, the job is stopping and its worker is online.
    WorkerProcess.objects.filter(pk="web-1").update(quiet_until=Ahead(HOUR))
    Ticket.objects.filter(gate=reservations.RUNNING).update(check_at=Ahead(HOUR))
    return job


class Click(NamedTuple):
    """What a browser sends for a button."""

    label: str
    url: str
    data: dict


def clicks(page):
    """Return a click on each button that posts, with all rows ticked, and for each action."""
    parser = _Forms()
    parser.feed(page.text)
    found = []
    for button in parser.buttons:
        form = parser.by_id.get(button.get("form")) or button["owner"]
        if form is None or form.get("method") != "post" or form.get("id") == "logout-form":
            continue
        url = urljoin(page.wsgi_request.get_full_path(), form.get("action") or "")
        own = {button["name"]: [button.get("value") or ""]} if "name" in button else {}
        for action in form["actions"] or [None]:
            data = form["data"] | own | ({"action": [action]} if action else {})
            found.append(Click(action or " ".join(button["text"].split()), url, data))
    return found


class _Forms(HTMLParser):
    def __init__(self):
        super().__init__()
        self.buttons = []
        self.by_id = {}
        self.form = None
        # The button or text area whose text is being read.
        self.open = None
        self.select = None

    def handle_starttag(self, tag, attrs):
        attrs = dict(attrs)
        kind = attrs.get("type")
        if tag == "form":
            self.form = attrs | {"data": {}, "actions": []}
            self.by_id[attrs.get("id", "")] = self.form
        elif kind == "submit":
            self.buttons.append(attrs | {"owner": self.form, "text": attrs.get("value", "")})
            if tag == "button":
                self.open = self.buttons[-1]
                self.open["text"] = ""
        elif "form" in attrs:
            self.by_id[attrs["form"]]["data"][attrs["name"]] = [attrs["value"]]
        elif self.form is not None:
            self.add_field(tag, attrs)

    def add_field(self, tag, attrs):
        kind = attrs.get("type")
        if tag == "select":
            self.select = attrs.get("name")
        elif tag == "option" and self.select != "action":
            if "selected" in attrs:
                self.form["data"][self.select] = [attrs["value"]]
        elif tag == "option" and attrs["value"]:
            self.form["actions"].append(attrs["value"])
        elif tag == "textarea":
            self.open = attrs | {"text": ""}
        elif kind == "checkbox" and not attrs.keys() & {"value", "checked"}:
            return
        elif tag == "input" and "name" in attrs:
            is_number = kind == "number" or attrs.get("inputmode") == "decimal"
            default = "7" if is_number and "required" in attrs else ""
            value = attrs.get("value", "on" if kind == "checkbox" else default)
            self.form["data"].setdefault(attrs["name"], []).append(value)

    def handle_data(self, data):
        if self.open:
            self.open["text"] += data

    def handle_endtag(self, tag):
        if tag == "textarea":
            self.form["data"][self.open["name"]] = [self.open["text"].strip() or "1"]
        if tag in ("textarea", "button"):
            self.open = None
        elif tag == "form":
            self.form = None
