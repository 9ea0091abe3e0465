"""Job search: by id, key or subject in all jobs, and by text within the scan window."""

from __future__ import annotations

import json

from django.db import connections
from django.db.models import Q

from ... import sql
from ...models import Job, JobQuerySet

# Maximum matches per subject, key or text.
MOST_FOUND = 1000
# Longer payloads and errors are skipped: a few of them would dominate the search time.
MOST_BYTES = 64 * 1024
LARGEST_ID = 2**63 - 1


def named(alias: str, word: str) -> list[int]:
    """Return the ids of the jobs with this number, key or subject, each found by an index."""
    jobs = Job.objects.using(alias)
    found = list(jobs.about(word).values_list("pk", flat=True)[:MOST_FOUND])
    keyed = sql.with_key_anywhere(connections[alias], word).order_by("-pk")
    found += keyed.values_list("pk", flat=True)[:MOST_FOUND]
    if (pk := whole_number_in(word)) is not None:
        found.append(pk)
    return found


def with_text(jobs: JobQuerySet, word: str, *, sees_secrets: bool) -> list[int]:
    """Return the ids of jobs whose error class, error or payload contains `word`.

    Errors and payloads require `sees_secrets`: other users could guess secrets letter by letter.
    """
    found = Q(error_class__icontains=word)
    if sees_secrets:
        found |= _short("last_error") & Q(last_error__icontains=word)
        # Also try the JSON form, in which non-ASCII characters are escaped.
        for form in {word, json.dumps(word)[1:-1]}:
            found |= _short("payload_text") & Q(payload_text__icontains=form)
    sizes = {f"{name}_bytes": sql.Bytes(name) for name in ("last_error", "payload_text")}
    return list(jobs.alias(**sizes).filter(found).values_list("pk", flat=True)[:MOST_FOUND])


def _short(name: str) -> Q:
    return Q(**{f"{name}_bytes__lte": MOST_BYTES})


def whole_number_in(text: str) -> int | None:
    """Parse an id from user input or a URL; return None if it is invalid."""
    # int() raises ValueError for thousands of digits.
    number = int(text) if text.isdecimal() and len(text) < 20 else LARGEST_ID + 1
    return number if number <= LARGEST_ID else None
