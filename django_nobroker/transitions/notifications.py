"""Wake-ups: workers are notified of queues with new jobs once these are committed.

A notification may be lost, late or superfluous without harm, since workers also poll. It is sent
after the commit: inside transactions PostgreSQL would let those that notify commit only one at a
time.

A notification names a queue, `mail`, or a lane of it, `mail:0`, and has a random number, which
decides which worker polls first: `mail:0 4711`. A worker that finds the lane empty repeats it as
`mail:0 4711 empty`, so that the others needn't poll.

Gates have two more names: `mail:gates` asks for a round, and `mail:admitted` follows a round that
has made jobs due. A worker that doesn't know a suffix reads the name as `mail`.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Iterable
from typing import NamedTuple

from django.db import connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from .. import compat, conf, sql
from ..db.clock import monotonic

logger = logging.getLogger("django_nobroker")

# Each process notifies of a queue or lane at most once in this many seconds. A worker polls again
# after that time, and finds the jobs that were enqueued meanwhile.
MIN_INTERVAL = 0.01
# The rate limit remembers up to N names, and then starts over.
MAX_NAMES = 10_000
# Stands for every queue; it is not a valid queue name.
EVERY_QUEUE = "*"
EMPTY = " empty"
GATES, ADMITTED = ":gates", ":admitted"
ATTRIBUTE = "_nobroker_notification"
# Upper bound of the random numbers: far more than there are workers.
NUMBERS = 100_000
# When each name was last sent, by alias and name, on the monotonic clock.
_sent_at: dict[tuple[str, str], float] = {}


class JobNotification(NamedTuple):
    """A message to the workers."""

    # A lane, a queue or EVERY_QUEUE.
    name: str
    number: int

    def __str__(self) -> str:
        return f"{self.name} {self.number}"

    @classmethod
    def parse(cls, text: str) -> JobNotification | None:
        """Parse a notification; return None for any other text."""
        name, _, number = text.partition(" ")
        try:
            return cls(name, int(number))
        except ValueError:
            return None

    @property
    def queue(self) -> str:
        """The queue, or that of the lane."""
        return self.name.partition(":")[0]


def lane_name(queue: str, priority: int) -> str:
    """Return the name of the lane for jobs that are due at once."""
    return f"{queue}:{priority}"


def lane_of(name: str) -> sql.Lane | None:
    """Return the lane that a notification names, or None if it names a queue as a whole."""
    queue, _, priority = name.partition(":")
    try:
        return sql.Lane(queue, int(priority), 0)
    except ValueError:
        return None


def announce(connection: BaseDatabaseWrapper, queues: Iterable[str]) -> None:
    """Notify workers of queues or lanes with new jobs, once these are committed."""
    if not connection.in_atomic_block:
        if connection.autocommit:
            send(connection.alias, queues)
        return
    if not _has_notifications(connection) or compat.in_test_case(connection):
        # A test's transaction is never committed, and the test may count the hooks.
        return
    notification = connection.__dict__.get(ATTRIBUTE)
    # A savepoint that is rolled back discards the hooks set inside it, perhaps ours.
    if notification is None or not compat.is_pending_on_commit(connection, notification):
        notification = connection.__dict__[ATTRIBUTE] = _Unsent(connection.alias)
        transaction.on_commit(notification, using=connection.alias, robust=True)
    notification.queues.update(queues)


def send(alias: str, queues: Iterable[str]) -> None:
    """Notify workers now, at most once per MIN_INTERVAL for each name."""
    # The rate limit first: in a burst, most calls end here.
    news = [name for name in queues if _may_send(alias, name)]
    if news and _has_notifications(connections[alias]):
        call(alias, news)


def _has_notifications(connection: BaseDatabaseWrapper) -> bool:
    """Return whether workers are notified: the database can do it, and NOTIFY is on."""
    return sql.dialect(connection).has_notifications and conf.current().notify


def call(alias: str, names: Iterable[str]) -> None:
    """Notify workers now, without the rate limit."""
    number = random.randrange(NUMBERS)
    _notify(alias, [str(JobNotification(name, number)) for name in names])


def call_off(alias: str, notifications: Iterable[JobNotification]) -> None:
    """Tell the workers that the jobs of these notifications have been taken."""
    _notify(alias, [f"{notification}{EMPTY}" for notification in notifications])


def _notify(alias: str, texts: list[str]) -> None:
    connection = connections[alias]
    try:
        sql.dialect(connection).notify(connection, texts)
    except Exception as error:
        # No error is fatal here: the jobs are committed, and polling will find them.
        logger.debug("Could not notify workers of new jobs: %s", type(error).__name__)


def _may_send(alias: str, name: str) -> bool:
    """Apply the rate limit to a name; if it may be sent, record it as sent."""
    now = monotonic()
    if now - _sent_at.get((alias, name), -math.inf) < MIN_INTERVAL:
        return False
    if len(_sent_at) >= MAX_NAMES:
        _sent_at.clear()
    _sent_at[alias, name] = now
    return True


class _Unsent:
    """The on_commit hook of one transaction, with the queues to send notifications for."""

    def __init__(self, alias: str) -> None:
        # Up to 6.0, Django logs this attribute when a hook fails, and crashes if it is missing.
        self.__qualname__ = type(self).__qualname__
        self._alias = alias
        self.queues: set[str] = set()

    def __call__(self) -> None:
        send(self._alias, sorted(self.queues))
