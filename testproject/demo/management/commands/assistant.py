"""`manage.py assistant`: the shop's assistant, with a worker and a mock of the language model."""

import logging
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from typing import Any

from django.conf import settings
from django.contrib.staticfiles.handlers import StaticFilesHandler
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.core.servers.basehttp import ThreadedWSGIServer, WSGIRequestHandler
from django.core.wsgi import get_wsgi_application
from django.test import override_settings

from testproject.demo import stage
from testproject.demo.language_model import LanguageModel
from testproject.demo.worker import WorkerProcess

WORKER_OPTIONS = ("--concurrency", "200", "--shared-connections", "10")


class Command(BaseCommand):
    help = "Serves the assistant on a new database, with a worker and a mock of the language model."
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("--port", type=int, default=8000)

    def handle(self, *args: Any, port: int, **options: Any) -> None:
        if find_spec("openai") is None:
            raise CommandError("The assistant needs openai. Run python demo.py assistant.")
        # Stop the worker too if this process is terminated, or its terminal is closed.
        for name in {"SIGTERM", "SIGHUP"} & signal.Signals.__members__.keys():
            signal.signal(signal.Signals[name], signal.default_int_handler)
        with (
            suppress(KeyboardInterrupt),
            LanguageModel() as model,
            override_settings(LLM_URL=model.url),
            _site(port) as address,
        ):
            stage.clear()
            log = settings.VAR / "worker.log"
            variables = {"SHOP_LLM_URL": model.url, "no_proxy": "127.0.0.1"}
            with WorkerProcess(log, WORKER_OPTIONS, **variables) as worker:
                self.stdout.write(f"Open {address}/assistant/ and ask a question. Ctrl-C ends it.")
                self.stdout.flush()
                while worker.running:
                    time.sleep(0.5)
                raise CommandError(f"The worker ended:\n{worker.last_words()}")


@contextmanager
def _site(port: int) -> Iterator[str]:
    """Serve the shop on a thread, and yield its address."""
    try:
        server = ThreadedWSGIServer(("127.0.0.1", port), WSGIRequestHandler)
    except (OSError, OverflowError) as error:
        raise CommandError(f"Can't use port {port}: {error}. Choose one with --port.") from None
    server.set_app(StaticFilesHandler(get_wsgi_application()))
    # The page polls several times a second.
    logging.getLogger("django.server").setLevel(logging.WARNING)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    with server:
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
