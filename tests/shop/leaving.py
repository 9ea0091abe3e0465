"""What the tests of deleting an account share: a search of every table, and a mail server."""

import logging
import socketserver
import threading
from contextlib import contextmanager

import django
from django.db import connection
from django.test import override_settings

from django_nobroker.log import JobLogHandler

BACKEND = "django.core.mail.backends.smtp.EmailBackend"


def tables_with(text):
    found = []
    with connection.cursor() as cursor:
        for table in connection.introspection.table_names():
            cursor.execute(f"SELECT * FROM {connection.ops.quote_name(table)}")
            if text in str(cursor.fetchall()):
                found.append(table)
    return found


@contextmanager
def job_logs():
    """Store what the shop's jobs log, as its own settings do."""
    logger, handler = logging.getLogger("testproject"), JobLogHandler()
    level = logger.level
    logger.setLevel(logging.INFO)
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)


class Session(socketserver.StreamRequestHandler):
    def handle(self):
        self.say("220 Ready")
        for line in self.rfile:
            command, _, argument = line.decode().strip().partition(" ")
            if command.upper() == "QUIT":
                self.say("221 Bye")
                return
            if command.upper() == "RCPT":
                self.say(self.server.answer(argument.partition("<")[2].rstrip(">")))
                continue
            if command.upper() == "DATA":
                self.say("354 Go on")
                while self.rfile.readline() not in (b".\r\n", b""):
                    pass
            self.say("250 OK")

    def say(self, text):
        self.wfile.write(f"{text}\r\n".encode())


class MailServer(socketserver.ThreadingTCPServer):
    """Like a real server, it quotes the address that it refuses."""

    daemon_threads = True

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Session)
        self.refused = set()
        self.accepted = []
        # Called before each answer about a recipient.
        self.meanwhile = lambda: None

    def answer(self, address):
        self.meanwhile()
        if address in self.refused:
            return f"550 <{address}>: no such user"
        self.accepted.append(address)
        return "250 OK"


@contextmanager
def mail_server():
    """Start a `MailServer`, and send Django's mail to it."""
    with MailServer() as server:
        host, port = server.server_address
        if django.VERSION >= (6, 1):
            mailer = {"BACKEND": BACKEND, "OPTIONS": {"host": host, "port": port}}
            settings = {"MAILERS": {"default": mailer}}
        else:
            settings = {"EMAIL_BACKEND": BACKEND, "EMAIL_HOST": host, "EMAIL_PORT": port}
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            with override_settings(**settings):
                yield server
        finally:
            server.shutdown()
