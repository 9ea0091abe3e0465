"""The pages of the admin, found as a person finds them: by its links, and by its actions.

Links that differ in a number, or in what a filter is set to, are of one kind; of each kind so many
are followed. So a page that is added is measured without being named here.
"""

import re
from dataclasses import dataclass
from html.parser import HTMLParser
from urllib.parse import parse_qsl, urljoin, urlsplit

from django.db import connection
from django.test.utils import CaptureQueriesContext
from django.urls import reverse

# What is looked for in every list that has a field for it: a number, a key, a subject, a word of
# payloads and errors, and what is nowhere.
SEARCHES = ("600000", "key-part-7-3", "shop.order:-part-7-1", "refused", "nothing-like-it")
# By which a page knows the list that it was opened from.
WAY_BACK = re.compile(r"_changelist_filters=[^&]*")
# An id, or the hexadecimal name of a gate.
NUMBER = re.compile(r"\d[\da-f]*")
# How many are followed of each kind, by the number of filters that they set.
FOLLOWED = {0: 3, 1: 12, 2: 2}


@dataclass(frozen=True)
class Page:
    """An address; and, for the question that an action asks, what is sent to it."""

    address: str
    action: str = ""
    job: str = ""

    def __str__(self):
        return f"{self.address} {self.action}".strip()

    @property
    def may_take_long(self):
        """Whether it looks through all jobs, as its link says, or reads errors in Python."""
        slow = r"depth=all|cause=|/groups/|/failing/|/(job|deadletter)/\?(.*&)?q="
        return bool(re.search(slow, self.address))

    @property
    def counts_many(self):
        """Whether it counts a whole selection, the members of batches or keys, or delayed jobs."""
        counting = r"batch|/keycontrol/|/gates/|state=(scheduled|retrying)"
        return bool(self.action or re.search(counting, self.address))

    def ask(self, client):
        """Return the answer. No action does anything before its question is answered."""
        if not self.action:
            return client.get(self.address)
        selected = {"_selected_action": self.job, "select_across": "1", "index": "0"}
        return client.post(self.address, {"action": self.action, **selected})


class Walk:
    """Yields (page, number of queries) of each page, asked for once."""

    def __init__(self, client):
        self._client = client
        self._ahead = [Page(reverse("admin:app_list", args=["nobroker"]))]
        self._found = set(self._ahead)
        self._kinds = {}

    def __iter__(self):
        while self._ahead:
            page = self._ahead.pop(0)
            with CaptureQueriesContext(connection) as queries:
                answer = page.ask(self._client)
            if answer.status_code in (301, 302):
                self._add(page, answer["Location"])
                continue
            if answer.status_code != 200:
                raise RuntimeError(f"{page} answered {answer.status_code}.")
            yield page, len(queries)
            if "html" in answer["Content-Type"] and not page.action:
                self._read(page, Contents(answer.content.decode()))

    def _read(self, page, contents):
        for link in contents.links:
            self._add(page, link)
        if "?" in page.address:
            return
        if contents.can_search:
            for text in SEARCHES:
                self._add(page, f"?q={text}")
        if contents.jobs:
            self._ahead += [Page(page.address, name, contents.jobs[0]) for name in contents.actions]

    def _add(self, page, link):
        address = WAY_BACK.sub("", urljoin(page.address, link).partition("#")[0]).rstrip("?&")
        found = Page(address)
        if "/nobroker/" not in address or found in self._found:
            return
        parts = urlsplit(address)
        filters = tuple(sorted(name for name, _ in parse_qsl(parts.query, keep_blank_values=True)))
        kind = NUMBER.sub("#", parts.path), filters
        self._kinds[kind] = self._kinds.get(kind, 0) + 1
        if self._kinds[kind] <= FOLLOWED.get(len(filters), 0):
            self._found.add(found)
            self._ahead.append(found)


class Contents(HTMLParser):
    """The links of a page, its jobs, what can be done to them, and whether it can be searched."""

    def __init__(self, html):
        super().__init__()
        self.links, self.jobs, self.actions = [], [], []
        self.can_search = False
        self._select = None
        self.feed(html)

    def handle_starttag(self, tag, attrs):
        """Note what is of use."""
        given = dict(attrs)
        name, value = given.get("name"), given.get("value")
        if tag == "a" and given.get("href"):
            self.links.append(given["href"])
        elif given.get("id") == "nobroker-live":
            self.links.append(given["data-url"])
        elif tag == "select":
            self._select = name
        elif tag == "option" and self._select == "action" and value:
            self.actions.append(value)
        elif tag == "input" and name == "_selected_action":
            self.jobs.append(value)
        elif tag == "input" and name == "q":
            self.can_search = True
