"""A `job_id` or a subject with placeholders, such as "news:{user_id}".

Only text that a caller passes as an option is a template. A stored value or a model's key never is.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Any

from ..exceptions import QueueError
from .keys import checked_key, subject_of

# A name, its indexes, and whatever else a format string allows. Doubled braces are text.
PLACEHOLDER = re.compile(r"(?<!\{)\{([\w-]*)(?:\[[^][{}]+\])*([.!:][^{}]*)?\}")


class Template(str):
    """Text whose placeholders are filled in from the arguments of each job."""

    __slots__ = ()

    def check_names(self, names: Collection[str], owner: str) -> None:
        """Raise QueueError for a placeholder that looks like a name, but isn't one of these."""
        for placeholder in PLACEHOLDER.finditer(self):
            name = placeholder[1]
            # Braces around anything else are text, as in a GUID.
            if name not in names and name.isidentifier():
                raise QueueError(
                    f"{placeholder[0]} in {str(self)!r} is not an argument of {owner}. Use one of "
                    f"these, or remove the braces: {', '.join(names) or 'nothing':.200}."
                )


def given_job_id(job_id: Any) -> str | None:
    """Return a caller's `job_id`, checked, and as a Template if it has placeholders."""
    return _template(checked_key(job_id, "job_id"))


def given_subject(subject: Any) -> str | None:
    """Return a caller's subject in its stored form, or as a Template if it has placeholders."""
    stored = subject_of(subject)
    return _template(stored) if isinstance(subject, str) else stored


def _template(text: str | None) -> str | None:
    return Template(text) if text and "{" in text and PLACEHOLDER.search(text) else text
