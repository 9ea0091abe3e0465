"""The NOBROKER setting, parsed into options for the project and for each queue.

It is parsed at the first use and again after `setting_changed`, never at import.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed

from .backoff import BackoffPolicy, checked_backoff
from .exceptions import QueueError
from .gates import POLICY_OPTIONS, Gates, combine
from .policies import MOST_ATTEMPTS, Policy, checked_limit, policy_of
from .values.arguments import QUEUE_NAME, seconds_of, whole_number
from .values.masks import SECRET_KEYS, plain_key
from .values.paths import find_function

TOKEN = re.compile(r"[!-~]+\Z")
CLIENT_NAME = re.compile(r"[A-Za-z0-9_.-]{1,50}\Z")
ENVIRONMENT_NAME = re.compile(r"[A-Za-z0-9_.-]{1,36}\Z")
API_RIGHTS = ("enqueue", "work", "manage")
API_MAX_BODY = 2**20


@dataclass(frozen=True, slots=True)
class QueueOptions:
    """The options of one queue. Durations are in seconds."""

    visibility_timeout: float = 30.0
    # With the default backoff the last attempt comes 31 to 64 minutes after the first, so a job
    # survives an outage of half an hour.
    max_attempts: int = 21
    backoff: BackoffPolicy = field(default_factory=BackoffPolicy)
    unknown_grace: float = 3600.0
    keep_done: float | None = 86400.0
    keep_dead: float | None = None
    handler: str | None = None
    # Of one attempt; None: no limit.
    timeout: float | None = None
    # How long due jobs may wait without any progress before health fails; None: no limit.
    max_wait: float | None = 900.0
    # The default gates of payload jobs.
    gates: Gates | None = None

    def handler_policy(self) -> Policy:
        """Import HANDLER and return its policy, or the default if it cannot be imported."""
        try:
            return policy_of(self.handler and find_function(self.handler))
        except (Exception, SystemExit):
            # Workers and system checks report that.
            return Policy()


@dataclass(frozen=True, slots=True)
class APIClient:
    """A program that may use the HTTP API."""

    name: str
    token: str = field(repr=False)
    queues: tuple[str, ...]
    allow: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Settings:
    """The options of the project."""

    database: str | None = None
    # The alias whose transaction enqueue_on_commit() follows.
    commit_database: str = "default"
    # Where this process runs, such as production; see `formats`.
    environment: str | None = None
    notify: bool = True
    middleware: tuple[str, ...] = ()
    # A dotted path, which the Celery bridge imports and checks.
    celery_app: str | None = None
    secret_keys: tuple[str, ...] = SECRET_KEYS
    # What a monitor must send to read metrics and health without a user; None: no token does.
    metrics_token: str | None = field(default=None, repr=False)
    # Only those that have a token.
    api_clients: tuple[APIClient, ...] = ()
    api_max_body: int = API_MAX_BODY
    defaults: QueueOptions = field(default_factory=QueueOptions)
    queues: Mapping[str, QueueOptions] = field(default_factory=dict)
    # As they are in the settings: `tasks.periodic` reads them.
    periodic: Mapping[Any, Any] = field(default_factory=dict)

    def options(self, queue: str) -> QueueOptions:
        """Return the options of a queue: its own, or the project's."""
        return self.queues.get(queue, self.defaults)

    def lacks_handler(self, queue: str) -> bool:
        """Return whether the settings name nothing that runs the payload jobs of a queue."""
        return self.options(queue).handler is None and not self.has_http_workers(queue)

    def has_http_workers(self, queue: str) -> bool:
        """Return whether an API client may run the jobs of a queue."""
        return any("work" in client.allow and queue in client.queues for client in self.api_clients)


def current() -> Settings:
    """Return the current settings; raise ImproperlyConfigured with everything wrong in NOBROKER."""
    found, problems = _parsed()
    if problems:
        raise ImproperlyConfigured(" ".join(problem.message for problem in problems))
    return found


def problems() -> list[Problem]:
    """Return what is wrong in NOBROKER, for the system checks."""
    return _parsed()[1]


def checked_queue_name(name: Any) -> str:
    """Return the name; raise QueueError if it is not valid for a queue."""
    if not isinstance(name, str) or not QUEUE_NAME.match(name):
        raise QueueError(
            f"{name!r:.150} is not a queue name: 1 to 128 of A-Z a-z 0-9 _ . and -, no other."
        )
    return str(name)


@dataclass(frozen=True, slots=True)
class Problem:
    """Something wrong in NOBROKER: the id of its check, and what to do."""

    id: str
    message: str


def _timeout(value: Any, name: str) -> float:
    return seconds_of(value, name, at_least=0.1)


def _period(value: Any, name: str) -> float:
    return seconds_of(value, name, at_least=0.0)


def _period_or_none(value: Any, name: str) -> float | None:
    return None if value is None else _period(value, name)


def _attempts(value: Any, name: str) -> int:
    return whole_number(value, name, least=1, most=MOST_ATTEMPTS)


def _handler(value: Any, name: str) -> str | None:
    if value is None or (isinstance(value, str) and "." in value.strip(".")):
        return value
    raise QueueError(f"{name} must be the dotted path of a function, not {value!r:.80}.")


def _gates(value: Any, name: str) -> Gates | None:
    if value is None:
        return None
    if not isinstance(value, Mapping) or value.keys() - POLICY_OPTIONS.keys():
        raise QueueError(f"{name} must be a dictionary with any of {', '.join(POLICY_OPTIONS)}.")
    try:
        return combine(None, value)
    except QueueError as error:
        raise QueueError(f"{name}: {error}") from None


_OPTIONS = {
    "VISIBILITY_TIMEOUT": ("visibility_timeout", _timeout),
    "MAX_ATTEMPTS": ("max_attempts", _attempts),
    "TIMEOUT": ("timeout", checked_limit),
    "UNKNOWN_GRACE": ("unknown_grace", _period),
    "MAX_WAIT": ("max_wait", checked_limit),
    "BACKOFF": ("backoff", checked_backoff),
    "KEEP_DONE": ("keep_done", _period_or_none),
    "KEEP_DEAD": ("keep_dead", _period_or_none),
    "HANDLER": ("handler", _handler),
    "GATES": ("gates", _gates),
}


@cache
def _parsed() -> tuple[Settings, list[Problem]]:
    raw = getattr(settings, "NOBROKER", {})
    if not isinstance(raw, Mapping):
        return Settings(), [Problem("nobroker.E001", "NOBROKER must be a dictionary.")]
    found: list[Problem] = []
    project = {key: value for key, value in raw.items() if key in _OPTIONS}
    defaults = _options(project, QueueOptions(), "NOBROKER", found)
    known = [
        *_OPTIONS,
        "DATABASE",
        "COMMIT_DATABASE",
        "ENVIRONMENT",
        "NOTIFY",
        "MIDDLEWARE",
        "CELERY_APP",
        "SECRET_KEYS",
        "METRICS_TOKEN",
        "API_CLIENTS",
        "API_MAX_BODY",
        "QUEUES",
        "PERIODIC",
    ]
    found.extend(_unknown("NOBROKER", key, known) for key in raw if key not in known)
    return (
        Settings(
            database=_database(raw, "DATABASE", found),
            commit_database=_database(raw, "COMMIT_DATABASE", found) or "default",
            environment=_environment(raw.get("ENVIRONMENT"), found),
            notify=_notify(raw.get("NOTIFY", True), found),
            celery_app=raw.get("CELERY_APP"),
            middleware=_middleware(raw.get("MIDDLEWARE", ()), found),
            secret_keys=_secret_keys(raw.get("SECRET_KEYS", SECRET_KEYS), found),
            metrics_token=_metrics_token(raw.get("METRICS_TOKEN"), found),
            api_clients=_api_clients(raw.get("API_CLIENTS", {}), found),
            api_max_body=_api_max_body(raw.get("API_MAX_BODY", API_MAX_BODY), found),
            defaults=defaults,
            queues=_queues(raw.get("QUEUES", {}), defaults, found),
            periodic=_periodic(raw.get("PERIODIC", {}), found),
        ),
        found,
    )


def _queues(raw: Any, defaults: QueueOptions, found: list[Problem]) -> dict[str, QueueOptions]:
    if not isinstance(raw, Mapping):
        found.append(Problem("nobroker.E004", "NOBROKER['QUEUES'] must be a dictionary."))
        return {}
    queues = {}
    for name, options in raw.items():
        where = f"NOBROKER['QUEUES'][{name!r}]"
        try:
            checked_queue_name(name)
        except QueueError as error:
            found.append(Problem("nobroker.E005", f"NOBROKER['QUEUES']: {error}"))
            continue
        if not isinstance(options, Mapping):
            found.append(Problem("nobroker.E004", f"{where} must be a dictionary."))
            continue
        queues[name] = _options(options, defaults, where, found)
    return queues


def _periodic(raw: Any, found: list[Problem]) -> Mapping[Any, Any]:
    if isinstance(raw, Mapping):
        return raw
    found.append(Problem("nobroker.E030", "NOBROKER['PERIODIC'] must be a dictionary."))
    return {}


def _options(
    raw: Mapping[str, Any], base: QueueOptions, where: str, found: list[Problem]
) -> QueueOptions:
    values: dict[str, Any] = {}
    for key, value in raw.items():
        if key not in _OPTIONS:
            found.append(_unknown(where, key, list(_OPTIONS)))
            continue
        name, parse = _OPTIONS[key]
        try:
            parsed = parse(value, f"{where}[{key!r}]")
        except QueueError as error:
            found.append(Problem("nobroker.E003", str(error)))
        else:
            if name:
                values[name] = parsed
    return replace(base, **values)


def _unknown(where: str, key: object, known: list[str]) -> Problem:
    return Problem("nobroker.E002", f"{where} has no key {key!r}; it takes {', '.join(known)}.")


def _database(raw: Mapping[str, Any], key: str, found: list[Problem]) -> str | None:
    value = raw.get(key)
    if value is None or (isinstance(value, str) and value in settings.DATABASES):
        return value
    found.append(
        Problem("nobroker.E006", f"NOBROKER[{key!r}] is {value!r}, which is not in DATABASES.")
    )
    return None


def _environment(value: Any, found: list[Problem]) -> str | None:
    if value is None or (isinstance(value, str) and ENVIRONMENT_NAME.match(value)):
        return value
    found.append(
        Problem(
            "nobroker.E011",
            f"NOBROKER['ENVIRONMENT'] is {value!r:.80}: take None, or 1 to 36 of A-Z a-z 0-9 _ . "
            "and -, such as 'production'.",
        )
    )
    return None


def _notify(value: Any, found: list[Problem]) -> bool:
    if isinstance(value, bool):
        return value
    found.append(Problem("nobroker.E007", f"NOBROKER['NOTIFY'] must be a boolean, not {value!r}."))
    return True


def _middleware(value: Any, found: list[Problem]) -> tuple[str, ...]:
    if isinstance(value, list | tuple) and all(isinstance(path, str) for path in value):
        return tuple(value)
    found.append(Problem("nobroker.E012", "NOBROKER['MIDDLEWARE'] must be a list of dotted paths."))
    return ()


def _secret_keys(value: Any, found: list[Problem]) -> tuple[str, ...]:
    words = value if isinstance(value, list | tuple) else [None]
    plain = [plain_key(word) if isinstance(word, str) else "" for word in words]
    if all(plain):
        return tuple(plain)
    found.append(
        Problem(
            "nobroker.E008",
            "NOBROKER['SECRET_KEYS'] must be a list of words with letters or digits, "
            f"not {value!r:.80}.",
        )
    )
    return SECRET_KEYS


def _metrics_token(value: Any, found: list[Problem]) -> str | None:
    # Empty is what os.environ.get("...", "") gives where there is none.
    if value is None or value == "":
        return None
    if isinstance(value, str) and TOKEN.match(value):
        return value
    # Without the value, which is a secret.
    found.append(
        Problem(
            "nobroker.E009",
            "NOBROKER['METRICS_TOKEN'] must be a string of visible ASCII characters, without "
            "spaces or a line end: a header cannot carry any other.",
        )
    )
    return None


def _api_clients(raw: Any, found: list[Problem]) -> tuple[APIClient, ...]:
    if not isinstance(raw, Mapping):
        found.append(Problem("nobroker.E060", "NOBROKER['API_CLIENTS'] must be a dictionary."))
        return ()
    by_token: dict[str, APIClient] = {}
    for name, options in raw.items():
        try:
            client = _api_client(name, options)
            if client.token and by_token.setdefault(client.token, client) is not client:
                raise QueueError(f"TOKEN must differ from that of {by_token[client.token].name}.")
        except QueueError as error:
            found.append(Problem("nobroker.E060", f"NOBROKER['API_CLIENTS'][{name!r}]: {error}"))
    return tuple(by_token.values())


def _api_client(name: Any, raw: Any) -> APIClient:
    if not isinstance(name, str) or not CLIENT_NAME.match(name):
        raise QueueError("A name must be 1 to 50 letters, digits, underscores, dots or hyphens.")
    if not isinstance(raw, Mapping) or set(raw) != {"TOKEN", "QUEUES", "ALLOW"}:
        raise QueueError("A client must be a dictionary with the keys TOKEN, QUEUES and ALLOW.")
    token, queues, allow = raw["TOKEN"] or "", raw["QUEUES"], raw["ALLOW"]
    if token and not (isinstance(token, str) and TOKEN.match(token)):
        raise QueueError("TOKEN must be a string of visible ASCII characters, without spaces.")
    if not isinstance(queues, list | tuple):
        raise QueueError("QUEUES must be a list of queue names.")
    if not isinstance(allow, list | tuple) or any(right not in API_RIGHTS for right in allow):
        raise QueueError(f"ALLOW must be a list with any of: {', '.join(API_RIGHTS)}.")
    return APIClient(name, token, tuple(map(checked_queue_name, queues)), tuple(allow))


def _api_max_body(value: Any, found: list[Problem]) -> int:
    try:
        return whole_number(value, "NOBROKER['API_MAX_BODY']", least=1)
    except QueueError as error:
        found.append(Problem("nobroker.E061", str(error)))
        return API_MAX_BODY


def _reset(*, setting: str, **kwargs: Any) -> None:
    if setting in {"NOBROKER", "DATABASES"}:
        _parsed.cache_clear()


setting_changed.connect(_reset, dispatch_uid="django_nobroker.conf")
