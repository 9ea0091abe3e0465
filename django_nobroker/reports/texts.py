"""Masks secrets in payloads, results and errors for users without `unmask_job`."""

from __future__ import annotations

import json
import re
from functools import cached_property
from typing import Any

from django.utils.translation import gettext as _

from .. import conf, masks, payloads
from ..exceptions import SerializationError
from ..models import Job, Schedule

# Surrogates, which cannot be encoded, and invisible or bidirectional control characters, which
# could mislead the reader.
_INVISIBLE = re.compile(
    "[\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u2069\ud800-\udfff\ufeff]"
)
# JSON longer than N characters is too slow to pretty-print.
LONG = 500_000


class JobTexts:
    """A user's view of one job's texts. The secrets are extracted once and cached.

    Also accepts a Schedule, which has a payload too.
    """

    def __init__(self, job: Job | Schedule, *, with_secrets: bool) -> None:
        self.job = job
        self.with_secrets = with_secrets
        self._keys = conf.current().secret_keys

    @property
    def payload(self) -> str:
        """The pretty-printed payload, or the raw text if it is not JSON."""
        try:
            value = self.value
        except SerializationError:
            if self.with_secrets:
                return printable(str(self.job.payload_text))
            return _("Not JSON. Only who may see masked values sees the text.")
        return pretty_json(
            value if self.with_secrets else masks.mask(value, self._keys),
            is_long=len(self.job.payload_text) > LONG,
        )

    @cached_property
    def value(self) -> Any:
        """The decoded payload; raises SerializationError if it is invalid or too deep."""
        if payloads.is_too_deep(self.job.payload_text):
            raise SerializationError("The payload is nested too deeply.")
        return self.job.payload

    def text(self, text: str, *, is_cut: bool = False) -> str:
        """Return the text with the payload's secrets masked.

        `is_cut`: the text is truncated, possibly in the middle of a secret.
        """
        if self.with_secrets:
            return printable(text)
        words = self._words
        if words is None:
            return _("Not shown: it may repeat secrets of the payload.")
        return printable(masks.hide(text, words, is_cut=is_cut))

    def json(self, text: str) -> str:
        """Return a JSON text, such as the job's result, with secrets masked."""
        try:
            if payloads.is_too_deep(text):
                return self.text(text)
            value = payloads.decode(text)
        except SerializationError:
            return self.text(text)
        if not self.with_secrets:
            value = masks.mask(value, self._keys)
        return self.text(_dumps(value, is_long=len(text) > LONG))

    @cached_property
    def _words(self) -> list[str] | None:
        return masks.words_of(self.job.payload_text, self._keys)


def pretty_json(value: Any, *, is_long: bool = False) -> str:
    """Return JSON that round-trips: indented, or on one line if `is_long`."""
    return printable(_dumps(value, is_long=is_long))


def _dumps(value: Any, *, is_long: bool) -> str:
    return json.dumps(value, indent=None if is_long else 2, ensure_ascii=False)


def printable(text: str) -> str:
    """Replace invisible and unencodable characters with JSON escapes."""
    return _INVISIBLE.sub(lambda found: f"\\u{ord(found[0]):04x}", text)
