"""A mock of OpenAI's chat completions, which streams the same advice for every question."""

import json
import threading
import time
from collections.abc import Iterator
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

ADVICE = (
    "Keep apples and pears somewhere cool and dark, and they will last for weeks. Store them apart "
    "from other fruit, because they give off a gas that ripens whatever lies beside them. That "
    "is useful if your bananas or plums are still hard: put them in a paper bag with an apple for "
    "a day or two. Cherries and blueberries belong in the fridge. Wash them only just before you "
    "eat them, since damp fruit soon goes mouldy. Lemons and oranges last a week in a bowl, and "
    "a month in the fridge. If you have bought too much, freeze the berries on a tray, and "
    "stew the rest with a little sugar."
)


def usage(prompt: str, text: str) -> dict[str, int]:
    """Return what a call costs, at four characters a token."""
    sent, received = len(prompt) // 4, len(text) // 4
    return {"prompt_tokens": sent, "completion_tokens": received, "total_tokens": sent + received}


class LanguageModel:
    """Serves from entry to exit of the context. Tests override `refusal`, `reply` and `words`."""

    def __init__(self, seconds_per_word: float = 0.1) -> None:
        self.seconds_per_word = seconds_per_word
        # The prompt of each request, also of those that were refused.
        self.prompts: list[str] = []
        # Set when a client hangs up before its answer is complete.
        self.hung_up = threading.Event()
        self._server = _Server(("127.0.0.1", 0), _Handler)
        self._server.model = self
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.02,))

    def __enter__(self) -> "LanguageModel":
        self._thread.start()
        return self

    def __exit__(self, *exc_info: Any) -> None:
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self._server.server_port}/v1"

    def refusal(self, prompt: str) -> tuple[int, str] | tuple[int, str, int] | None:
        """Return an error's status, its code and optionally its Retry-After, or None to answer."""
        return None

    def reply(self, prompt: str) -> str:
        """Return an answer that isn't streamed."""
        time.sleep(20 * self.seconds_per_word)
        return f"A real model would now follow the prompt “{prompt[:60]}…”"

    def words(self, prompt: str) -> Iterator[str]:
        """Yield the pieces of a streamed answer."""
        for word in ADVICE.split():
            time.sleep(self.seconds_per_word)
            yield f"{word} "


class _Server(ThreadingHTTPServer):
    request_queue_size = 1000
    model: LanguageModel


class _Handler(BaseHTTPRequestHandler):
    server: _Server
    # Connections stay open between requests, as with a real API.
    protocol_version = "HTTP/1.1"
    timeout = 10

    def do_POST(self) -> None:
        model = self.server.model
        try:
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            prompt = request["messages"][-1]["content"]
        except (LookupError, TypeError, ValueError):
            self._refuse(HTTPStatus.BAD_REQUEST, "invalid_request")
            return
        model.prompts.append(prompt)
        try:
            if refusal := model.refusal(prompt):
                self._refuse(*refusal)
            elif request.get("stream"):
                self._stream(prompt)
            else:
                text = model.reply(prompt)
                choice = {"index": 0, "message": {"role": "assistant", "content": text}}
                self._send(HTTPStatus.OK, {"choices": [choice], "usage": usage(prompt, text)})
        except ConnectionError:
            self.close_connection = True
            model.hung_up.set()

    def _refuse(self, status: int, code: str, retry_after: int = 600) -> None:
        self._send(status, {"error": {"type": code, "code": code, "message": code}}, retry_after)

    def _send(self, status: int, content: Any, retry_after: int = 0) -> None:
        body = json.dumps(content).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        if status == HTTPStatus.TOO_MANY_REQUESTS:
            self.send_header("Retry-After", str(retry_after))
        self.end_headers()
        self.wfile.write(body)

    def _stream(self, prompt: str) -> None:
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Connection", "close")
        self.end_headers()
        text = ""
        for word in self.server.model.words(prompt):
            text += word
            self._send_chunk({"choices": [{"index": 0, "delta": {"content": word}}]})
        self._send_chunk({"choices": [], "usage": usage(prompt, text)})
        self.wfile.write(b"data: [DONE]\n\n")

    def _send_chunk(self, chunk: Any) -> None:
        self.wfile.write(f"data: {json.dumps(chunk)}\n\n".encode())

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing."""
