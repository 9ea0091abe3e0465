"""The work that every contestant does: nothing, and a note that it was done."""

import time

from benchmarks.harness import marks

_here = marks.here()

noop = _here.count
stamp = _here.stamp


def slow(number):
    """Note the start, and wait for as long as it takes to send an email."""
    stamp(number)
    time.sleep(0.15)
    noop()
