"""How a job tells its test where it is, and stays there until the test releases it.

Everything passes through files, so it works from any thread or process. Pool processes import this
module, so it must not import Django.
"""

import fcntl
import os
import time
import uuid
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

POLL = 0.01


@dataclass(frozen=True)
class Run:
    """One run of a job. Its key is unique, and is part of all that the job writes and sends."""

    scene: Path
    key: str

    @classmethod
    def of(cls, key):
        """Return a run from inside a worker."""
        return cls(Path(os.environ["NOBROKER_TEST_SCENE"]), key)

    def mark(self, name, text="."):
        with self._path(name).open("a") as file:
            file.write(f"{text}\n")

    def marks(self, name):
        path = self._path(name)
        return path.read_text().splitlines() if path.exists() else []

    def has(self, name):
        return self._path(name).exists()

    def hold(self):
        """Block until the run is released, like a slow call."""
        self.mark("held")
        while not self.has("released") and self.scene.exists():
            time.sleep(POLL)

    def rounds(self):
        """Yield until the run is released and then once more, like a very long table."""
        yield
        self.mark("held")
        while not self.has("released"):
            yield
        yield

    def create_draft(self):
        """Create a file that the job's clean-up must delete."""
        path = self._path(f"draft.{uuid.uuid4().hex}")
        path.touch()
        return path

    @contextmanager
    def draft(self):
        path = self.create_draft()
        try:
            yield
        finally:
            path.unlink()

    def drafts(self):
        return [path.name for path in self.scene.glob(f"{self.key}.draft.*")]

    @contextmanager
    def part(self):
        """Count this block as running until it ends, or its process exits or calls exec()."""
        with self._path(f"part.{uuid.uuid4().hex}").open("w") as file:
            # Unlike flock(), this lock is not inherited by a fork.
            fcntl.lockf(file, fcntl.LOCK_EX)
            yield

    def is_running(self):
        """Return whether any thread, coroutine or process is in a `part` block."""
        for path in self.scene.glob(f"{self.key}.part.*"):
            with path.open() as file:
                try:
                    fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except OSError:
                    return True
        return False

    def _path(self, name):
        return self.scene / f"{self.key}.{name}"


def convert(run):
    """A slow call for a pool."""
    with run.part():
        run.hold()
    return f"converted {run.key}"
