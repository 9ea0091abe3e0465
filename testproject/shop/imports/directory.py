"""The client of the company directory, a rate-limited API that `manage.py warehouse` serves."""

import json
import urllib.error
import urllib.request
from http import HTTPStatus
from urllib.parse import urlencode, urljoin

from django.conf import settings


class TooManyRequests(Exception):
    """The directory accepts no requests for `retry_after` seconds."""

    def __init__(self, retry_after: float) -> None:
        self.retry_after = retry_after


def find_company(email: str) -> str:
    """Return the company of an email address, or "" if the directory doesn't know it."""
    url = urljoin(settings.SHOP_WEBHOOK_URL, f"/companies/?{urlencode({'email': email})}")
    # The directory is on this machine: no proxy.
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(url, timeout=5) as response:
            return json.load(response)["company"]
    except urllib.error.HTTPError as error:
        with error:
            if error.code == HTTPStatus.TOO_MANY_REQUESTS:
                header = error.headers.get("Retry-After", "")
                seconds = max(int(header), 1) if header.isdecimal() else 60
                raise TooManyRequests(seconds) from None
            raise
