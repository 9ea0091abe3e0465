"""A slow HTTP API, which counts its calls. It runs on a thread of the measuring process."""

import asyncio
import threading
from collections import Counter
from contextlib import contextmanager, suppress

# The variable that tells workers its port.
PORT = "BENCHMARK_API_PORT"
ANSWER = b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nAnn"


class SlowAPI:
    """Answers each GET after `wait` seconds."""

    def __init__(self, wait):
        self.wait = wait
        self.calls = Counter()
        self.in_flight = 0
        self.most_in_flight = 0

    @contextmanager
    def serving(self):
        """Provide its port."""
        with asyncio.Runner() as runner:
            server = runner.run(asyncio.start_server(self._answer, "127.0.0.1", 0, backlog=10_000))
            loop = runner.get_loop()
            thread = threading.Thread(target=loop.run_forever, daemon=True)
            thread.start()
            try:
                yield server.sockets[0].getsockname()[1]
            finally:
                loop.call_soon_threadsafe(loop.stop)
                thread.join()
                server.close()

    async def _answer(self, reader, writer):
        with suppress(asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError):
            while True:
                request = await reader.readuntil(b"\r\n\r\n")
                self.calls[request.split()[1]] += 1
                self.in_flight += 1
                self.most_in_flight = max(self.most_in_flight, self.in_flight)
                await asyncio.sleep(self.wait)
                self.in_flight -= 1
                writer.write(ANSWER)
        writer.close()
