"""The environment that all of these programs run in, and the one option that they share.

A program imports nothing but the standard library until `enter` has returned.
"""

import argparse
import signal
import sys

import bootstrap


def parser(description):
    """Return a parser with the option to stay in the Python that runs the program."""
    made = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    made.add_argument(
        "--no-bootstrap", action="store_true", help="use the Python that runs this as it is"
    )
    return made


def enter(options, kind="benchmarks"):
    """Go on inside the environment of the benchmarks, which is made when it is needed."""
    if sys.version_info < (3, 12):
        sys.exit("The peers need Django 6.0, and that needs Python 3.12 or newer.")
    if not options.no_bootstrap:
        bootstrap.enter(kind)
    end_in_order()


def end_in_order():
    """Let SIGTERM unwind the program, so that workers are ended and databases dropped."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("Told to stop."))


def positive(text):
    """Return a whole number above zero, for the command line."""
    number = int(text)
    if number < 1:
        raise argparse.ArgumentTypeError(f"{text} is not above zero")
    return number
