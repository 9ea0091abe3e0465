"""The pages of queues."""

import re

from django.contrib.admin.utils import quote
from django.urls import reverse


def address(name, page="change"):
    """Return where a queue has its page, or one of its buttons."""
    return reverse(f"admin:nobroker_queuecontrol_{page}", args=[quote(name)])


def text(response):
    """Return what is read on a page, in one line."""
    body = re.sub(r"<[^>]+>", " ", response.content.decode())
    return re.sub(r"\s+", " ", body)
