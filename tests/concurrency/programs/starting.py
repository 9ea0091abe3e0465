"""A handler whose module has its worker stopped during start-up, in the middle of other code.

The file "when" names the moment. Python raises what a signal handler raises wherever the main
thread happens to be.
"""

import atexit
import os
import signal

from django.db.backends.signals import connection_created

from . import scene


def stop():
    signal.raise_signal(signal.SIGTERM)


def stop_with_import_error(**kwargs):
    """Turn any exception into another, as Python 3.11 does in a class statement."""
    try:
        stop()
    except BaseException as error:
        raise ImportError("The driver cannot be loaded.") from error


class Finalized:
    """Python ignores what a finalizer raises."""

    def __del__(self):
        stop()


def stop_in_finalizer(**kwargs):
    connection_created.disconnect(stop_in_finalizer)
    Finalized()


atexit.register(scene.mark, "atexit")
match scene.path("when").read_text():
    case "import":
        stop_with_import_error()
    case "connection":
        connection_created.connect(stop_with_import_error)
    case "finalizer":
        connection_created.connect(stop_in_finalizer)
    case "fork":
        os.register_at_fork(after_in_child=stop)


def handle(job):
    pass
