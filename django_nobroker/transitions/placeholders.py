"""Fills in the placeholders of a `job_id` and a subject, as in the keys of gates.

Either may hold text from a request, so a placeholder can't read an attribute or choose a width.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from ..exceptions import NobrokerError, QueueError
from ..masking.credentials import NamingKeys, is_secret, plain_key
from ..masking.masks import SECRET_KEYS
from ..values import names
from ..values.keys import KEY_LENGTH, checked_key
from ..values.templates import PLACEHOLDER, Template
from .gates.keys import Keys, fitted

_WORDS = NamingKeys(SECRET_KEYS)


class Placeholders(Keys):
    """Reads the arguments of one task's jobs, or of one queue's payload jobs."""

    def _hidden(self, field_name: str, value: Any) -> bool:
        # Lookups can't find a hash, so an ID such as token_id keeps its value. The project's words
        # don't count, or a change of SECRET_KEYS would rename the keys of waiting jobs.
        is_id = not isinstance(value, str) or plain_key(field_name).endswith(("id", "pk"))
        return not is_id and is_secret(field_name, _WORDS)

    def job_id(self, template: Template, text: str) -> str:
        """Return the key of the job with this payload. Braces that name no argument stay text."""
        filled = self._filled(template, self._arguments(text))
        return filled if filled == template else fitted(filled or "{}", KEY_LENGTH)

    def subject(self, template: Template, text: str) -> str | None:
        """Return the subject of the job with this payload, or raise QueueError."""
        arguments = self._arguments(text)
        template.check_names(arguments, self.default)
        return checked_key(names.as_stored(self._filled(template, arguments)), "subject")

    def are_same(self, text: str, other: str) -> bool:
        """Return whether two payloads have the same arguments, however they were passed."""
        try:
            return text == other or self._arguments(text) == self._arguments(other)
        except (AttributeError, NobrokerError):
            # The stored job doesn't fit the task of this release.
            return False

    def _filled(self, template: Template, arguments: Mapping[str, Any]) -> str:
        def value(placeholder: re.Match[str]) -> str:
            name, rest = placeholder.groups()
            if name not in arguments:
                return placeholder[0]
            if rest:
                raise QueueError(
                    f"{placeholder[0]:.80} cannot be filled in for {self.default}. "
                    f"Write {{{name}}} or {{{name}[key]}}."
                )
            return self._fill(placeholder[0], arguments)

        return str(PLACEHOLDER.sub(value, template))
