"""Describes a job's steps and messages. Results and cursors are left out: they may be secret."""

from __future__ import annotations

from typing import Any

from django.db.models import Case, F, OuterRef, Subquery, When
from django.db.models.lookups import LessThanOrEqual
from django.utils.translation import gettext as _

from ... import sql
from ...db.fields import RawTextField
from ...exceptions import SerializationError
from ...models import NOT_DUE, Job, State, Step
from ...output.texts import JobTexts, pretty_json
from ...tasks import forwarding
from ...transitions.messages import may_replace
from ...values import payloads
from ...values.failures import in_a_line
from ..formatting import duration, instant, number

# A job may have a step for every item of a long list.
SHOWN = 100
# The largest message that is fetched, in bytes, and the most characters of one in a line.
MAX_FETCHED = 16 * 1024
MAX_LINE = 300
FIELDS = ("name", "kind", "rows_done", "rows_total", "seconds_left", "wake_at", "finished_at")


def awaited_name() -> Case:
    """Return `awaited` as an annotation of jobs: the name of the message, or NULL."""
    waits = Step.objects.filter(job=OuterRef("pk")).awaited().order_by("-fence")
    name = Subquery(waits.values("name")[:1])
    return Case(When(NOT_DUE, state=State.READY, attempts=0, then=name))


def latest(job: Job, texts: JobTexts) -> list[Any]:
    """Return the job's last steps, oldest first, with masked names and a masked `message`."""
    is_small = LessThanOrEqual(sql.Bytes("value"), MAX_FETCHED)
    text = Case(
        When(is_small, kind=Step.Kind.MESSAGE, then=F("value")), output_field=RawTextField()
    )
    steps = Step.objects.using(job._state.db).filter(job=job.pk).without_values()
    found = list(steps.annotate(text=text).order_by("-pk")[:SHOWN])[::-1]
    for step in found:
        step.message = _masked(step, texts) if step.has_message else None
        step.name = texts.hide(step.name)
    return found


def _masked(step: Any, texts: JobTexts) -> Any:
    if step.text is None:
        return _("(large message)")
    try:
        value = payloads.decode(step.text)
    except SerializationError:
        return texts.value(step.text)
    # Under its name, because a message named "token" is a secret as a whole.
    masked = texts.mask({step.name: value})
    return next(iter(masked.values())) if isinstance(masked, dict) else masked


def awaited(job: Job) -> Step | None:
    """Return the message that a job with a future due time is suspended for, if there is one."""
    if job.state != State.READY or job.attempts or not job.snoozes:
        return None
    steps = Step.objects.using(job._state.db).filter(job=job.pk).awaited()
    return steps.order_by("-fence").first()


def as_dict(step: Any) -> dict[str, Any]:
    """Return one of the `latest` steps for JSON output."""
    values = {name: getattr(step, name) for name in FIELDS}
    if step.kind == Step.Kind.MESSAGE:
        values |= {"rows_done": 0, "arrived": step.has_message, "message": step.message}
    return values


def describe(step: Any) -> str:
    """Return one of the `latest` steps as one line of text."""
    return f"{in_a_line(step.name)}: {_status(step)}"


def outcome_of_send(job: Job, name: str, state: str | None, option: str = "") -> str:
    """Say what became of a message, given the state in which the job took it, if it did."""
    if state is None and (reason := forwarding.obstacle(job.task, job.backend)):
        return _("Nothing was sent, because %s.") % reason
    if state is None and may_replace(job):
        text = _(
            "Nothing was sent, because %(job)s already has a message named “%(name)s”. To correct "
            "it, send it again with %(option)s."
        )
    elif state is None:
        text = _(
            "Nothing was sent, because %(job)s is done, or already has a message named “%(name)s”."
        )
    elif state == State.DEAD:
        text = _("Sent “%(name)s” to %(job)s, which is dead. Retry the job so that it receives it.")
    elif state == State.CANCELLED:
        text = _("Sent “%(name)s” to %(job)s, which is cancelled. It receives it if it is retried.")
    else:
        text = _("Sent “%(name)s” to %(job)s.")
    return text % {"job": job, "name": name, "option": option or _("the option to replace it")}


def _status(step: Any) -> str:
    if step.kind == Step.Kind.EACH:
        return _loop_status(step)
    if step.kind == Step.Kind.MESSAGE:
        return _message_status(step)
    if step.finished_at is None and step.wake_at is not None:
        return _("sleeping until %s") % instant(step.wake_at)
    return _("done")


def _loop_status(step: Step) -> str:
    values = {"done": number(step.rows_done), "total": number(step.rows_total)}
    if step.finished_at is not None:
        return _("done, %(done)s of %(total)s rows") % values
    if not step.rows_total:
        return _("%(done)s rows so far") % values
    values["left"] = duration(step.seconds_left)
    return _("%(done)s of %(total)s rows, about %(left)s left") % values


def _message_status(step: Any) -> str:
    if step.has_message:
        value = in_a_line(pretty_json(step.message, is_long=True))
        value = value if len(value) <= MAX_LINE else f"{value[:MAX_LINE]}…"
        return (_("received %s") if step.finished_at else _("arrived, not read yet: %s")) % value
    if step.finished_at is not None:
        return _("timed out")
    if step.wake_at is None:
        return _("waiting for this message")
    return _("waiting for this message until %s") % instant(step.wake_at)
