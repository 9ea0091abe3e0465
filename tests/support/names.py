"""The Python names that the manual promises."""

import re
import runpy

from .processes import ROOT


def documented_names():
    """Yield the dotted paths that the manual indexes, spells out or imports."""
    index = runpy.run_path(str(ROOT / "docs" / "python_names.py"))
    for page in index["NAMES"]:
        yield from (path for _kind, path in index["names_of"](page))
    for page in (ROOT / "docs").rglob("*.md"):
        text = page.read_text()
        yield from re.findall(r"django_nobroker(?:\.[a-zA-Z]\w*)+", text)
        for module, names in re.findall(r"from (django_nobroker\S*) import ([\w, ]+)", text):
            yield from (f"{module}.{name.split()[0]}" for name in names.split(","))
