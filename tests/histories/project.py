"""The project in which histories take place. All durations are in seconds."""

import math
from dataclasses import dataclass

from django.dispatch import Signal

from django_nobroker import Limit, Rate, Unique, task

DAY = 86400
LEASE = 200
BACKOFF = 30
PERIOD = 90
KEEP_DONE = 3600
KEEP_DEAD = 2 * KEEP_DONE
MAX_ATTEMPTS = 2
SETTINGS = {
    "VISIBILITY_TIMEOUT": LEASE,
    "MAX_ATTEMPTS": MAX_ATTEMPTS,
    "BACKOFF": {"base": BACKOFF, "factor": 2, "jitter": 0},
    "KEEP_DONE": KEEP_DONE,
    "QUEUES": {"shop-b": {"KEEP_DEAD": KEEP_DEAD}},
}

QUEUES = ("shop-a", "shop-b")
# Nobody serves this queue, so it keeps a job for each call of a failure hook.
HOOKS = "hooks"
SUBJECTS = ("ann", "bob")
ORDER_KEYS = ("order:1", "order:2")
LIMITS = {"limit:one": Limit(1, "one"), "limit:two": Limit(2, "two")}
RATES = {"rate:api": Rate(2, PERIOD, "api")}
SLOTS = LIMITS | RATES
UNIQUES = {
    "started": Unique("started"),
    "finished": Unique("finished", until="finished"),
    "debounce": Unique("debounce", debounce=20),
    "at_most": Unique("at_most", debounce=50, at_most=60),
}

# Its receiver is the body of every job.
job_called = Signal()


def handle(job):
    job_called.send(None, lease=job)
    return job.id


@task(queue_name=HOOKS)
def alert(dead_id):
    """The failure hook, which never runs."""


POLICIES = {
    "charge": {},
    "mail": {
        "max_attempts": 3,
        "backoff": {"base": 2 * BACKOFF, "factor": 2, "jitter": 0},
        "dead_on": LookupError,
        "on_dead": alert,
    },
    "book": {"atomic": True, "retry_on": ConnectionError, "expires": 400},
}


@task(takes_context=True, **POLICIES["charge"])
def charge(context, value):
    return handle(context.job)


@task(takes_context=True, **POLICIES["mail"])
def mail(context, value):
    return handle(context.job)


@task(takes_context=True, **POLICIES["book"])
def book(context, value):
    return handle(context.job)


TASKS = {"charge": charge, "mail": mail, "book": book}


@dataclass(frozen=True)
class Options:
    """What the site asks of a job. Tasks, gates, jobs and batches are given by their names."""

    queue: str = QUEUES[0]
    # None for a payload job.
    task: str | None = "charge"
    priority: int = 0
    delay: int = 0
    expires: int | None = None
    max_attempts: int | None = None
    job_id: str | None = None
    subject: str | None = None
    limit: tuple[str, ...] = ()
    rate: tuple[str, ...] = ()
    unique: str | None = None
    ordered: str | None = None
    after: tuple[str, ...] = ()
    after_ended: tuple[str, ...] = ()
    batch: bool = False
    # What each run in a worker begins with, and how the first ones end: see actions/handlers.py.
    checkpoint: str | None = None
    outcomes: tuple[str, ...] = ()

    @property
    def policy(self):
        return POLICIES.get(self.task, {})

    @property
    def slots(self):
        return self.limit + self.rate

    @property
    def keys(self):
        """The names of everything that can be paused, or that lets only some jobs run at once."""
        names = (self.queue, self.task, *self.slots, self.unique, self.ordered)
        return [name for name in names if name]

    @property
    def debounce(self):
        return UNIQUES[self.unique].debounce if self.unique else None

    @property
    def allowed_attempts(self):
        return self.max_attempts or self.policy.get("max_attempts", MAX_ATTEMPTS)

    @property
    def expires_after(self):
        return self.expires or self.policy.get("expires", math.inf)
