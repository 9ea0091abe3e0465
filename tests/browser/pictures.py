"""The screenshots of the documentation, drawn when `runtests.py --screenshots` asks for them."""

import os
from io import BytesIO

from PIL import Image

from tests.docs.pages import DOCS

FOLDER = DOCS / "how-to" / "images"
# Enough for the few colours of the admin and the edges of its letters.
COLOURS = 256
# Screens that are tested, but not shown in the documentation.
UNUSED = (
    "action-log",
    "batches",
    "blocked",
    "causes",
    "failing",
    "graph",
    "keys",
    "new-schedule",
    "queue",
    "queues",
    "schedule",
    "schedules",
    "tasks",
    "workers",
)
# Screens whose charts or buttons are below the first screenful.
TALL = ("retry", "task")


class Pictures:
    """Takes pictures, or does nothing."""

    def __init__(self):
        self._wanted = bool(os.environ.get("NOBROKER_TEST_SCREENSHOTS"))

    def take(self, page, name):
        """Write what a page shows into a small file of this name."""
        if not self._wanted or name in UNUSED:
            return
        # "initial": Playwright would hide the caret by an inline style, which the page refuses.
        shot = page.screenshot(caret="initial", animations="allow", full_page=name in TALL)
        with Image.open(BytesIO(shot)) as picture:
            small = picture.convert("RGB").quantize(COLOURS, dither=Image.Dither.NONE)
        FOLDER.mkdir(exist_ok=True)
        small.save(FOLDER / f"{name}.png", optimize=True)
