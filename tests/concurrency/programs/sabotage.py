"""A worker with a fault: `python -m tests.concurrency.programs.sabotage FAULT HANDLER`."""

import itertools
import sys
import time

import django


def lose_first_claim():
    """Commit the first lease, and lose the answer with the connection."""
    from django.db import OperationalError

    from django_nobroker import transitions

    lease, calls = transitions.lease, itertools.count()

    def losing(alias, claim, *rest):
        jobs = lease(alias, claim, *rest)
        if jobs and next(calls) == 0:
            raise OperationalError("the server closed the connection unexpectedly")
        return jobs

    transitions.lease = losing


def refuse_settling(*errors):
    """Fail the first attempts to settle, one with each of the errors."""
    from django_nobroker.transitions import settle

    apply, left = settle.apply, list(errors)

    def failing(*args, **options):
        if left:
            raise left.pop(0)
        return apply(*args, **options)

    settle.apply = failing


def lose_settling():
    """Lose the connection at the first settling, then err in a way that nobody foresaw."""
    from django.db import OperationalError

    refuse_settling(OperationalError("connection reset by peer"), ValueError("out of the blue"))


def die_claiming():
    """End the worker's main loop with an error that is none of the database's."""
    from django_nobroker import transitions

    class Unforeseen(BaseException):
        pass

    def dying(alias, claim, *rest):
        raise Unforeseen

    transitions.lease = dying


def stand_still():
    """Never come back from the first claim; let the worker notice that soon."""
    from django_nobroker import transitions
    from django_nobroker.worker import watchdog

    watchdog.LIMIT = 1.0
    transitions.lease = lambda *args: time.sleep(600)


def hang_in_the_log():
    """Never come back from the log of a failed attempt, as with a mail server that hangs."""
    import logging

    from django_nobroker.worker import watchdog
    from django_nobroker.worker.runtime import program

    class Hanging(logging.Handler):
        def emit(self, record):
            time.sleep(600)

    watchdog.LIMIT = program.LEAVE_WITHIN = 1.0
    handler = Hanging(logging.WARNING)
    logging.getLogger("django_nobroker").addHandler(handler)


def main():
    django.setup()
    globals()[sys.argv.pop(1)]()
    from django.core.management import execute_from_command_line

    execute_from_command_line(["manage.py", "nobroker_work", *sys.argv[1:]])


if __name__ == "__main__":
    main()
