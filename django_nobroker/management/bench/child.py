"""The process of one measurement: `python -m django_nobroker.management.bench.child TASK ANSWER`.

TASK is JSON; ANSWER is the file descriptor for the JSON result. The process uses the project's code
and settings, but a scratch database: it never touches the project's data.
"""

from __future__ import annotations

import json
import logging
import os
import sys
import threading


def main() -> None:
    """Set up Django, run the measurement, and write the result."""
    # Exit at EOF on stdin, which is a pipe from the parent.
    threading.Thread(target=end_with_parent, name="nobroker-bench-parent", daemon=True).start()
    task, answer = json.loads(sys.argv[1]), int(sys.argv[2])
    from django import setup

    setup()
    # Keep the project's log handlers out of the measurement.
    logging.disable()
    from .measurements import WORK
    from .scene import Scene

    # As `nobroker_work` does.
    scene = Scene(task)
    found = WORK[task["work"]](scene, **task["given"])
    with open(answer, "w") as stream:
        json.dump({"found": found, "about": scene.about()}, stream)
    scene.close()


def end_with_parent() -> None:
    """Block until the parent process exits, then exit immediately."""
    while os.read(0, 1):
        pass
    os._exit(1)


if __name__ == "__main__":
    main()
