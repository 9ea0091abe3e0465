"""Prints the stacks of a test that hangs, and ends the run."""

import faulthandler
import multiprocessing
import os
import signal
import tempfile
import threading


class TimeLimit:
    """A mixin for test results. It uses a thread, because tests and workers use SIGALRM."""

    seconds = 600
    ends_run = True
    _timer = None

    def startTest(self, test):
        super().startTest(test)
        # On the class, because a parallel run pickles its results.
        TimeLimit._timer = timer = threading.Timer(self.seconds, self._expire, [test])
        timer.name, timer.daemon = "time limit of the test", True
        timer.start()

    def stopTest(self, test):
        # Some versions of Python don't start a test that is skipped.
        if self._timer is not None:
            self._timer.cancel()
            self._timer.join()
        super().stopTest(test)

    def _expire(self, test):
        # The summary of .ci/run repeats the lines that begin with this word.
        label = "ERROR: " if self.ends_run else ""
        title = f"\n{label}{test.id()} is still running after {self.seconds} s:\n"
        # faulthandler writes word by word, which would mix the stacks of two processes.
        with tempfile.TemporaryFile() as stacks:
            faulthandler.dump_traceback(stacks)
            stacks.seek(0)
            # Not sys.stderr, which the test may have replaced.
            os.write(2, title.encode() + stacks.read())
        if self.ends_run:
            # The pool of a parallel run would wait for this process forever.
            if parent := multiprocessing.parent_process():
                os.kill(parent.pid, signal.SIGTERM)
            os._exit(1)
