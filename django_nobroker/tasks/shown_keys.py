"""The system check for keys of gates that would show an argument which is masked elsewhere.

Hashing such an argument instead would rename the keys of stored jobs.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from string import Formatter

from django.core.checks import CheckMessage, Error

from .. import conf
from ..gates import Gates
from ..masking.masks import secrets_in
from ..models.tickets import shown

SAMPLE = "sample0value0of0an0argument"


def check_shown_keys(gates: Mapping[str, Gates | None]) -> Iterator[CheckMessage]:
    """Check the gates of tasks and queues, which are given by the names of those."""
    for owner, own in gates.items():
        for key in own.keys if own else ():
            for field in _shown_secrets(key):
                yield Error(
                    f"The key {key!r} of {owner} shows the masked argument {field} to everyone "
                    "who may list keys.",
                    hint="Use an ID in the key instead. If it is no secret, silence this check.",
                    id="nobroker.E059",
                )


def _shown_secrets(key: str) -> Iterator[str]:
    settings = conf.current()
    parts = [(text, field) for text, field, _, _ in Formatter().parse(key)]
    for field in sorted({field for _, field in parts if field}):
        argument = {field: SAMPLE}
        is_masked = secrets_in({field.rstrip("]"): SAMPLE}, settings.secret_keys)
        # `Keys` hashes these, unless the key's own text gets them masked.
        is_hashed = secrets_in(argument, settings.naming_keys)
        name = "".join(text + argument.get(other or "", "1") for text, other in parts)
        if is_masked and not is_hashed and SAMPLE in shown(f"limit:{name}"):
            yield field
