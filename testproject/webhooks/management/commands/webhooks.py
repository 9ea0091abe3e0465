"""`demo.py webhooks`: a real worker delivers events to a healthy, a busy and a dead endpoint.

It succeeds only if each endpoint ends up with every event, signed, once and in order.
"""

import signal
import sys
import time
from collections.abc import Callable, Iterable
from datetime import timedelta
from io import StringIO
from typing import Any
from uuid import UUID

from django.conf import settings
from django.contrib.auth import get_user_model
from django.core.management import call_command
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db.models import F

from django_nobroker import Job
from django_nobroker.testing import advance
from testproject.demo import stage
from testproject.demo.endpoints import Answer, Endpoints, Request
from testproject.demo.worker import OPTIONS, WorkerProcess
from testproject.webhooks.models import Endpoint, Message
from testproject.webhooks.tasks import publish, replay

NAMES = ("healthy", "busy", "dead")
ORDERS = (1, 2, 3, 4)
RETRY_AFTER = 3
# Seconds that one scene may take before the demonstration gives up.
PATIENCE = 120.0


class Command(BaseCommand):
    help = "Delivers webhooks to mock endpoints on this machine, on a new database."
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--pause", type=float, default=3.0, help="Seconds between the scenes.")

    def handle(self, *args: Any, pause: float, **options: Any) -> None:
        self._pause = pause
        self._shown = 0
        # Stop the worker too if this process is terminated, or its terminal is closed.
        for name in {"SIGTERM", "SIGHUP"} & signal.Signals.__members__.keys():
            signal.signal(signal.Signals[name], signal.default_int_handler)
        self.stdout.write(self.style.MIGRATE_HEADING("Webhooks for three customers"))
        self.stdout.write("A real worker runs the code of docs/how-to/webhooks.md.")
        self.stdout.write("The endpoints are mocks on this machine, and check each signature.")
        try:
            stage.clear()
            worker = WorkerProcess(settings.VAR / "worker.log", OPTIONS, no_proxy="127.0.0.1")
            with Endpoints() as self._mocks, worker as self._worker:
                self._play()
        except KeyboardInterrupt:
            self.stderr.write("\nStopped; nothing is left running.")
            sys.exit(130)
        self._sum_up()

    def _play(self) -> None:
        self._started = time.monotonic()
        self._create_endpoints()
        dead = Endpoint.objects.get(customer__username="dead")

        self._scene("Three orders are paid. Each endpoint gets an event for each.")
        self._publish(ORDERS[:3])
        self._watch(lambda: self._undelivered() == {dead.pk} and self._has_failed(dead, 2))

        self._scene("The dead endpoint's later events keep their order. The demo skips its waits.")
        for attempt, minutes in ((3, 5), (4, 30)):
            self._skip(timedelta(minutes=minutes), f"{minutes} minutes")
            self._watch(lambda attempt=attempt: self._has_failed(dead, attempt))
        self._check_health()

        self._scene("After three days without a success, that endpoint is disabled.")
        self._skip(timedelta(days=3), "3 days")
        self._watch(lambda: self._has_failed(dead, 5))
        dead.refresh_from_db()
        self._say(f"The endpoint is {'still enabled' if dead.enabled else 'disabled'}.")

        self._scene("A fourth order is paid. The disabled endpoint gets no request.")
        self._publish(ORDERS[3:])
        self._watch(lambda: self._undelivered() == {dead.pk})
        self._say(f"{dead.message_set.filter(delivered=False).count()} messages are kept for it")

        self._scene("Its customer repairs it, and replay() sends what it has missed.")
        del self._mocks.behaviors["dead"]
        replay(dead)
        self._watch(lambda: not self._undelivered())

    def _create_endpoints(self) -> None:
        for name in NAMES:
            customer = get_user_model().objects.create_user(name)
            endpoint = Endpoint.objects.create(customer=customer, url=self._mocks.url(name))
            self._mocks.secrets[name] = endpoint.secret
        self._mocks.behaviors = {"busy": self._answer_when_busy, "dead": lambda _: Answer(500)}

    def _answer_when_busy(self, request: Request) -> Answer:
        if len(self._mocks.received("busy")) == 2:
            return Answer(429, [("Retry-After", str(RETRY_AFTER))])
        return Answer()

    def _publish(self, orders: Iterable[int]) -> None:
        for order in orders:
            for endpoint in Endpoint.objects.order_by("customer"):
                publish(endpoint, {"type": "order.paid", "data": {"id": order}})

    def _undelivered(self) -> set[UUID]:
        """Return the IDs of the endpoints that lack a message."""
        return set(Message.objects.filter(delivered=False).values_list("endpoint", flat=True))

    def _has_failed(self, endpoint: Endpoint, attempts: int) -> bool:
        return Job.objects.about(endpoint).filter(state="ready", attempts__gte=attempts).exists()

    def _skip(self, duration: timedelta, words: str) -> None:
        time.sleep(self._pause / 2)
        self._say(f"... {words} later")
        Endpoint.objects.update(failing_since=F("failing_since") - duration)
        advance(duration)

    def _check_health(self) -> None:
        report = StringIO()
        try:
            call_command("nobroker", "health", "--strict", stdout=report)
        except (CommandError, SystemExit):
            raise CommandError(f"The health check has failed:\n{report.getvalue()}") from None
        self._say("nobroker health --strict passes: one customer's outage raises no alarm")

    def _watch(self, is_over: Callable[[], bool]) -> None:
        """Print the requests as they are answered, until the scene is over."""
        until = time.monotonic() + PATIENCE
        while not is_over():
            if not self._worker.running or time.monotonic() > until:
                raise CommandError(f"The worker didn't finish:\n{self._worker.last_words()}")
            self._show_requests()
            time.sleep(0.1)
        self._show_requests()

    def _show_requests(self) -> None:
        for request in self._mocks.requests[self._shown :]:
            if request.status is None:
                return
            self._shown += 1
            signature = "signature ok" if request.is_verified else "BAD SIGNATURE"
            self.stdout.write(
                f"{request.arrived_at - self._started:6.1f} s  {request.endpoint:8} "
                f"order {request.event['data']['id']}  {signature}  {self._outcome(request)}"
            )
        self.stdout.flush()

    def _outcome(self, request: Request) -> str:
        if request.status == 200:
            return self.style.SUCCESS("200 delivered")
        if request.status == 429:
            return self.style.WARNING(
                f"429 Retry-After: the endpoint is paused for {RETRY_AFTER} s"
            )
        attempt = self._mocks.received(request.endpoint).index(request) + 1
        return self.style.ERROR(f"{request.status} attempt {attempt} failed")

    def _scene(self, title: str) -> None:
        time.sleep(self._pause)
        self.stdout.write("\n" + self.style.MIGRATE_LABEL(title))
        self.stdout.flush()

    def _say(self, text: str) -> None:
        self.stdout.write(f"{'':10}{text}")
        self.stdout.flush()

    def _sum_up(self) -> None:
        for name in NAMES:
            orders = tuple(event["data"]["id"] for event in self._mocks.accepted(name))
            if orders != ORDERS:
                raise CommandError(f"The {name} endpoint has accepted the orders {orders}.")
        requests = self._mocks.requests
        if not all(request.is_verified for request in requests):
            raise CommandError("A request had a bad signature.")
        self.stdout.write(
            f"\nEach endpoint has accepted all {len(ORDERS)} events, once and in order. "
            f"All {len(requests)} requests were signed.\nThe app is in testproject/webhooks/."
        )
