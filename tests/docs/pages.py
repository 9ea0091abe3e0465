"""The pages of the documentation, taken apart: fenced blocks, headings, links, tables.

A block's language is the first word after the fence; more words are marks of its own. A Python
block that begins with a comment like `# shop/jobs.py` is that file's content.
"""

import re
from dataclasses import dataclass
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
TUTORIAL = "docs/tutorial/first-job.md"
# Guides that build a program in stages. Their tests paste them into a project of their own.
PROGRAMS = {
    f"docs/how-to/{name}.md"
    for name in (
        "admin-button",
        "erase-a-user",
        "heavy-jobs",
        "imports-and-exports",
        "keep-in-step",
        "notify-users",
        "slow-apis",
        "tenants",
        "webhooks",
    )
}
PROGRAMS.add("docs/reference/signals.md")

FENCE = re.compile(r"^( *)```([^\n`]*)\n(.*?)^\1```$", re.MULTILINE | re.DOTALL)
HEADING = re.compile(r"^(#{1,4}) (.+)$", re.MULTILINE)
LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
FILE = re.compile(r"# ((?:\w+/)*\w+)\.py$")
LISTED = re.compile(r"^(?:-|\d+\.) \[.+?]\(([\w./-]+\.md)\)", re.MULTILINE)
ROW = re.compile(r"^\| *`([^`]+)`", re.MULTILINE)


@dataclass(frozen=True)
class Block:
    """A fenced block: its language, its marks, its text, and the line that it begins on."""

    language: str
    marks: tuple[str, ...]
    text: str
    line: int

    @property
    def file(self):
        """The dotted name of the module that the block is the content of, or None."""
        found = FILE.match(self.text.split("\n", 1)[0])
        return found and found[1].replace("/", ".")


class Page:
    """One Markdown file."""

    def __init__(self, path, text=None):
        self.path = path
        self.name = path.relative_to(ROOT).as_posix()
        self.text = text or path.read_text(encoding="utf-8")
        self.prose = FENCE.sub("", self.text)

    def __repr__(self):
        return self.name

    @property
    def blocks(self):
        """All fenced blocks, in their order."""
        found = []
        for match in FENCE.finditer(self.text):
            language, *marks = match[2].split() or [""]
            text = "\n".join(line.removeprefix(match[1]) for line in match[3].split("\n"))
            line = self.text.count("\n", 0, match.start()) + 2
            found.append(Block(language, tuple(marks), text, line))
        return found

    def of(self, *languages):
        """Return the blocks in these languages."""
        return [block for block in self.blocks if block.language in languages]

    @property
    def stages(self):
        """The blocks under each `##` heading, by its text. Those above the first are under ""."""
        # Comments in blocks look like headings.
        text = FENCE.sub(lambda match: "\n" * match[0].count("\n"), self.text)
        starts = {"": 0}
        for number, line in enumerate(text.split("\n"), 1):
            if line.startswith("## "):
                starts[line.removeprefix("## ")] = number
        stages = {heading: [] for heading in starts}
        for block in self.blocks:
            above = [heading for heading, start in starts.items() if start < block.line]
            stages[above[-1]].append(block)
        return stages

    @property
    def headings(self):
        """The texts of the headings."""
        return [match[2] for match in HEADING.finditer(self.prose)]

    @property
    def anchors(self):
        """The fragments by which the headings can be linked to, as GitHub makes them."""
        return {
            re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in self.headings
        }

    @property
    def links(self):
        """The targets of the links outside fenced blocks."""
        return LINK.findall(self.prose)

    @property
    def first_cells(self):
        """The code in the first cell of every table row."""
        return ROW.findall(self.prose)

    def section(self, heading):
        """Return the prose under a heading, up to the next one of its rank or a higher one."""
        found = re.search(rf"^(#+) {re.escape(heading)}$", self.prose, re.MULTILINE)
        if found is None:
            raise LookupError(f"{self.name} has no heading {heading!r}.")
        rest = self.prose[found.end() :]
        end = re.search(rf"^#{{1,{len(found[1])}}} ", rest, re.MULTILINE)
        return rest[: end.start()] if end else rest


def cells(text):
    """Return the names in the first cell of every table row, which may have several."""
    first = (row.split("|")[1] for row in text.split("\n") if row.startswith("| `"))
    return [name.strip(" `") for cell in first for name in cell.split(",")]


@cache
def page(name):
    """Return the page with this path, from the root of the repository."""
    return Page(ROOT / name)


def listed(index):
    """Return the pages that an index lists, each followed by those that it lists in turn."""
    found = []
    for link in LISTED.findall(index.prose):
        entry = page((index.path.parent / link).resolve().relative_to(ROOT).as_posix())
        found.append(entry)
        if entry.path.parent.name == "contents":
            found += listed(entry)
    return found


@cache
def pages():
    """Return README and every page of the documentation."""
    paths = [ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted(DOCS.rglob("*.md"))]
    return [page(str(path.relative_to(ROOT))) for path in paths]
