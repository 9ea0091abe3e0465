"""Lays out a workflow's graph from top to bottom, and draws the progress bar of a batch.

Nodes are HTML, so that their text wraps and their links work. The edges are one SVG behind them.
Neither uses an inline style, which a strict Content Security Policy would refuse.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlencode

from django.urls import NoReverseMatch
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from ...models import Ticket
from ...reports import batches, formatting
from ...reports.jobs.graph import UP, BatchNode, Graph, JobNode, Node, Rest
from ..base import BaseAdmin
from . import cells

# Steps from the centre, on a batch's page and on the page that shows only a job's graph.
DEPTH = 3
# In pixels, as in batches.css.
WIDTH, HEIGHT, GAP, DROP = 200, 76, 16, 40
# The colour of each member state that isn't a status.
COLOURS = {"leased": "running", "ready": "waiting", "skipped": "scheduled"}
# Per cent of a bar that even a single member gets.
LEAST = 1.0


def bar(counts: Counter[str]) -> SafeString:
    """Return a bar with one segment for each state of a batch's members."""
    shares = {
        state: max(100 * counts[state] / counts.total(), LEAST)
        for state in batches.LABELS
        if counts[state]
    }
    rects, start = [], 0.0
    for state, share in shares.items():
        width = 100 * share / sum(shares.values())
        rects.append((COLOURS.get(state, state), f"{start:.2f}", f"{width:.2f}"))
        start += width
    return format_html(
        '<svg class="nobroker-bar" role="img" aria-label="{}">{}</svg>',
        batches.describe(counts),
        format_html_join(
            "", '<rect class="nobroker-is-{}" x="{}%" width="{}%" height="100%"/>', rects
        ),
    )


@dataclass
class Box:
    """What a node shows."""

    key: str
    title: str
    url: str = ""
    detail: str = ""
    state: Any = ""
    # A CSS class, without its prefix.
    look: str = "is-waiting"
    is_centre: bool = False
    # For screen readers, which cannot follow the edges.
    waits_for: list[str] = field(default_factory=list)


def drawing(pages: BaseAdmin, graph: Graph) -> dict[str, Any] | None:
    """Return the context of graph.html, or None if there is nothing but the centre."""
    if not graph.edges:
        return None
    boxes = {node: _box(pages, node) for node in graph.nodes}
    boxes[graph.centre].is_centre = True
    for first, second in graph.edges:
        boxes[second].waits_for.append(f"{boxes[first].title} ({boxes[first].detail})")
    rows = _rows(graph)
    places = {node: (x, y) for y, row in enumerate(rows) for x, node in enumerate(row)}
    edges, right = [], max(map(len, rows)) * (WIDTH + GAP)
    detours: Counter[int] = Counter()
    for (first, second), kind in graph.edges.items():
        between = rows[places[first][1] + 1 : places[second][1]]
        lane = None
        if between:
            # Route the edge to the right of the rows in between.
            columns = max(map(len, between))
            lane = columns * (WIDTH + GAP) - GAP + 4 + 4 * (detours[columns] % 3)
            detours[columns] += 1
        edges.append((kind, _path(places[first], places[second], lane)))
    return {
        "rows": [[boxes[node] for node in row] for row in rows],
        "edges": edges,
        "width": str(right),
        "height": str(len(rows) * (HEIGHT + DROP) - DROP),
        "has_any_outcome": Ticket.Kind.AFTER_ENDED in graph.edges.values(),
    }


def _rows(graph: Graph) -> list[list[Node]]:
    """Group the nodes by level, each next to the one through which it was found."""
    places: dict[Node, tuple[int, ...]] = {graph.centre: ()}
    for index, (first, second) in enumerate(graph.edges):
        known, new = (first, second) if first in places else (second, first)
        places.setdefault(new, (*places.get(known, ()), index))
    levels = defaultdict(list)
    for node in sorted(graph.nodes, key=lambda node: places.get(node, ())):
        levels[node.level].append(node)
    return [levels[level] for level in sorted(levels)]


def _path(start: tuple[int, int], end: tuple[int, int], lane: int | None) -> str:
    """Return an arrow from the bottom of one place to the top of another."""
    (x1, y1), (x2, y2) = (
        (x * (WIDTH + GAP) + WIDTH // 2, y * (HEIGHT + DROP)) for x, y in (start, end)
    )

    def curve(from_x: int, to_x: int, y: int) -> str:
        return f"C{from_x},{y + 24} {to_x},{y + 4} {to_x},{y + DROP - 8}"

    path = f"M{x1},{y1 + HEIGHT}"
    if lane is not None:
        path += f"{curve(x1, lane, y1 + HEIGHT)}V{y2 - DROP}"
    return f"{path}{curve(x1 if lane is None else lane, x2, y2 - DROP)}V{y2 - 1}"


def _box(pages: BaseAdmin, node: Node) -> Box:
    if isinstance(node, JobNode):
        return _job_box(pages, node)
    if isinstance(node, BatchNode):
        batch = node.summary
        done = {"done": formatting.number(batch.progress.done)}
        done["total"] = formatting.number(batch.progress.total)
        detail = _("Batch: %(done)s of %(total)s done") % done
        url = batch_url(pages, batch.id)
        return Box(batch.id, batch.title, url, detail, bar(batch.counts), "batch")
    assert isinstance(node, Rest)
    return _rest_box(pages, node)


def _job_box(pages: BaseAdmin, node: JobNode) -> Box:
    key = str(node.id)
    box = Box(key, _("Deleted job"), detail=_("Job %s") % key)
    if node.job is not None and node.status is not None:
        job = node.job
        work = cells.task_or_handler(job.task, job.queue)
        box.title = work.rpartition(".")[2] if isinstance(work, str) and work else job.queue
        box.url = pages.address("change", key, model="job")
        box.state = cells.badge(node.status, is_stopping=node.is_stopping)
        box.look = f"is-{node.status.value}"
    elif node.outcome == Ticket.State.DONE:
        box.state = _("Done")
    if node.outcome == Ticket.State.SKIPPED:
        box.state = format_html("{} {}", box.state, _("Skipped"))
    return box


def _rest_box(pages: BaseAdmin, node: Rest) -> Box:
    owner = node.owner
    if isinstance(owner, JobNode):
        key, name = str(owner.id), "parent_of" if node.direction == UP else "after"
    else:
        key, name = owner.summary.id, "batch" if node.direction == UP else "after"
    url = f"{pages.address('changelist', model='job')}?{urlencode({name: key})}"
    link = cells.link(url, _("List all"))
    title = _("%s more") % formatting.number(node.count, or_more=node.is_cut)
    return Box(f"{name}-{key}", title, "", _("Not shown here"), link, look="rest")


def batch_url(pages: BaseAdmin, pk: str) -> str:
    """Return the URL of a batch's page, or "" if this admin site has none."""
    with suppress(NoReverseMatch):
        return pages.address("change", pk, model="batchrecord")
    return ""
