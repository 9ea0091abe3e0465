"""The search of the admin and the commands, in three parts of increasing cost.

`named` uses indexes, `scan` lets the database read some jobs, and `with_shown_text`
reads and masks them. Unless the user may see secrets, only the last one compares the search text
with a payload or an error message. Otherwise a secret could be guessed letter by letter.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from django.apps import apps
from django.db import DatabaseError, connections
from django.db.models import Count, F, OuterRef, Q, Subquery, Value
from django.db.models.functions import Coalesce, Lower, NullIf, StrIndex, Substr
from django.db.models.lookups import Contains, EndsWith, Exact, IRegex, IsNull, StartsWith

from ... import conf, sql
from ...models import Attempt, Job, JobQuerySet
from ...models.membership import Among
from ...values.keys import KEY_LENGTH, UNSTORABLE, whole_number_in
from ..errors.last_error import LastError
from ..jobs.summaries import attempt_errors, read_masked
from .terms import Term, unquoted

# Up to N matches by subject, or by stored text, are selected by their IDs.
MOST_FOUND = 1000
MOST_MATCHES = 10_000
# Longer payloads and errors are skipped: a few of them would dominate the search time.
MOST_BYTES = 64 * 1024
# In the payload of a Celery job, the message's envelope starts with this, after the arguments.
_ENVELOPE = '"celery":{"content-encoding"'


class SearchFailed(Exception):
    """The database gave up on a pattern, so it is unknown which jobs match."""


def cleaned(text: str) -> str:
    """Return a search text without outer spaces, or characters that a database would refuse."""
    return UNSTORABLE.sub("", text).strip()


def named(alias: str, word: str, *, with_id: bool = True) -> Q:
    """Return the condition for jobs with this ID, key or subject, each found by an index."""
    has_subject = Q(subject__in=_subjects(word))
    # The ordering keeps PostgreSQL on the index.
    jobs = Job.objects.using(alias).filter(has_subject).order_by("subject")
    about = list(jobs.values_list("pk", flat=True)[:MOST_FOUND])
    ids = list(sql.with_key_anywhere(connections[alias], word).values_list("pk", flat=True))
    if with_id and (pk := whole_number_in(word)) is not None:
        ids.append(pk)
    return Q(pk__in=ids + about) if len(about) < MOST_FOUND else Q(pk__in=ids) | has_subject


def _subjects(word: str) -> list[str]:
    """Return the subjects that "4711", "order #4711" or "shop.Order:4711" may stand for."""
    if len(word) > KEY_LENGTH:
        return []
    name, _, pk = word.partition(":" if ":" in word else " ")
    pk, number = pk.removeprefix("#"), word.removeprefix("#")
    labels = [model._meta.label_lower for model in apps.get_models()]
    of_named_models = [f"{label}:{pk}" for label in model_labels(name)]
    return [word, *of_named_models, *(f"{label}:{number}" for label in labels)]


def model_labels(name: str) -> list[str]:
    """Return the labels of the models that a name such as "order" may stand for."""
    labels = (model._meta.label_lower for model in apps.get_models())
    return [label for label in labels if is_named(label, name)]


def has_stored_name(term: Term) -> Q:
    """Return the condition that a job's task, handler, subject or error class matches."""
    # "S3" finds S3UploadFailedError, but a number may be a customer's.
    part = Term(term.text) if term.text[:1].isalpha() else term
    found = _contains("error_class", part) | _has_handler(term.text)
    return found | _has_name("task", term.text) | _has_name("subject", term.text)


def has_unmasked_text(term: Term, *, with_attempts: bool) -> Q:
    """Return the condition for `scan` that a job's payload or errors match, secrets included."""
    found = Q(last_error__isnull=False) & _short("last_error") & _contains("last_error", term)
    # Stored JSON escapes non-ASCII characters, and has no space after a key.
    for form in {term.text, json.dumps(term.text)[1:-1], term.text.replace('": ', '":')}:
        found |= _short("payload_text") & _in_payload(replace(term, text=form))
    if with_attempts:
        found |= has_attempt(_contains("error_class", term) | _contains("message", term))
    return found


def _in_payload(term: Term) -> Q:
    found = _contains("payload_text", term)
    if term.is_whole and term.text.isdecimal():
        # Every envelope has the same small numbers, such as the 8 of "utf-8".
        found &= _contains("before_envelope", term)
    return found


def is_about_other(name: str, key: str) -> Q:
    """Return the condition that a job's subject is of a kind such as "order", with another key."""
    subject, kind = Lower("subject"), f"{name.lower()}:"
    is_of_kind = Q(StartsWith(subject, kind)) | Q(Contains(subject, f".{kind}"))
    return Q(subject__isnull=False) & is_of_kind & ~is_about(name, key)


def is_about(name: str, key: str) -> Q:
    """Return the condition that a job's subject is of a kind such as "order", with this key."""
    return _has_name("subject", f"{name}:{key}")


def scan(jobs: JobQuerySet, condition: Q) -> Q:
    """Test these jobs for an expensive condition, and return a cheap one for those that meet it.

    Raises SearchFailed.
    """
    sizes = {f"{name}_bytes": sql.Bytes(name) for name in ("last_error", "payload_text")}
    envelope_start = NullIf(StrIndex("payload_text", Value(_ENVELOPE)), 0)
    before_envelope = Substr("payload_text", 1, Coalesce(envelope_start, MOST_BYTES))
    jobs = jobs.alias(**sizes, before_envelope=before_envelope)
    matches = jobs.filter(condition).values_list("pk", flat=True)
    try:
        ids = list(matches[: MOST_MATCHES + 1])
    except DatabaseError as error:
        if sql.dialect(connections[jobs.db]).is_pattern_too_costly(error):
            raise SearchFailed from error
        raise
    # A subquery only for a full scan: combined with `named`, it makes MariaDB read every job.
    return Q(Among(ids)) if len(ids) <= MOST_MATCHES else Q(pk__in=matches.order_by())


def with_shown_text(
    alias: str, ids: Iterable[int], text: str, most: int | None, **options: Any
) -> dict[int, bool | None]:
    """Return whether each job's masked errors or arguments contain `text`, ignoring case.

    The text never reaches the database, and the same jobs are read and masked for every text. So
    neither the result, nor the limit, nor the time that it takes depends on a masked value.
    As in the admin, a number or an address matches only as a whole. The options are those of
    `read_masked`.
    """
    term = unquoted(text)

    def matches(job: Any, error: LastError) -> bool:
        return any(map(term.is_in, shown_texts(job, error)))

    return read_masked(alias, ids, matches, most, **options)


def shown_texts(job: Any, error: LastError) -> list[str]:
    """Return the arguments and errors of a job from `read_masked`, case-folded."""
    arguments = "" if job.small_payload is None else error.texts.arguments
    shown = [error.message, arguments, *error.details]
    for earlier in attempt_errors(job, error.texts):
        shown += [earlier.error_class, earlier.message, *earlier.details]
    return [one.casefold() for one in shown]


def stored_subjects(alias: str, word: str, most: int) -> list[str]:
    """Return up to `most` stored subjects that `word` may stand for, found by their index."""
    jobs: Any = Job.objects.using(alias).filter(subject__in=_subjects(word))
    return list(jobs.order_by("subject").values_list("subject", flat=True).distinct()[:most])


def has_attempt(*conditions: Q) -> Q:
    """Return the condition that a job has a failed attempt which meets the conditions."""
    own = Attempt.objects.filter(*conditions, job=OuterRef("pk")).values("job")
    # With EXISTS, a planner may read the attempts of all jobs.
    return Q(IsNull(Subquery(own.annotate(count=Count("job")).values("count")), False))


def _has_name(column: str, word: str) -> Q:
    """Match the last whole parts of a name: "mail" is not `send_mail`, nor 711 the order 4711."""
    # The plain lookup also matches the other names of a renamed task.
    found = Q(**{column: word}) | Q(Exact(Lower(column), Lower(Value(word))))
    # A dot in a subject's identifier separates nothing, or a masked one could be guessed in parts.
    for separator in ":" if column == "subject" and ":" not in word else ".:":
        end = Value(separator + word)
        # On PostgreSQL, the column's collation changes the case of ASCII letters only.
        found |= Q(EndsWith(Lower(column), Lower(end))) | Q(EndsWith(F(column), end))
    return found


def _has_handler(word: str) -> Q:
    """Match the handler that a list shows for a job without a task."""
    settings = conf.current()
    queues = [name for name, one in settings.queues.items() if is_named(one.handler, word)]
    found = Q(queue__in=queues)
    if is_named(settings.defaults.handler, word):
        found |= ~Q(queue__in=list(settings.queues))
    return found & Q(task="")


def is_named(path: str | None, word: str) -> bool:
    """Return whether a word is the last whole parts of a dotted path."""
    return bool(path) and f".{path}".lower().endswith(f".{word}".lower())


def _contains(name: str, term: Term) -> Q:
    # Not icontains: MySQL compares these columns byte for byte.
    found = Q(Contains(Lower(name), Lower(Value(term.required))))
    if term.is_whole:
        # Not Regex, which compares bytes instead of characters on MariaDB.
        found &= Q(IRegex(Lower(name), term.pattern(term.text.lower())))
    return found


def _short(name: str) -> Q:
    return Q(**{f"{name}_bytes__lte": MOST_BYTES})
