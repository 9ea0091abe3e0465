"""A stand-in for the sync API of Playwright."""

import asyncio


class SuspendedLoop:
    """Runs an event loop in a greenlet, which leaves it marked as running on this thread."""

    def __init__(self):
        from greenlet import greenlet

        self._loop = asyncio.new_event_loop()
        self._dispatcher = greenlet(self._loop.run_forever)
        self.call()

    def call(self):
        """Let the loop run for a moment, as each call to the browser does."""
        from greenlet import getcurrent

        self._loop.call_soon(getcurrent().switch)
        self._dispatcher.switch()

    def close(self):
        self._loop.stop()
        self._dispatcher.switch()
        self._loop.close()
