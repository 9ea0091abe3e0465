"""Horizontal bars as an SVG that needs nothing else: no script, no font, no style sheet.

It takes its colours from whether the reader's screen is light or dark, and says in its text all
that the bars show.
"""

from dataclasses import dataclass
from xml.sax.saxutils import escape

WIDTH = 890
LABELS = 330
VALUES = 90
ROW, BAR, TITLE, MARGIN = 22, 14, 44, 12

STYLE = """
  text { font: 13px system-ui, sans-serif; fill: #1f2328; dominant-baseline: central; }
  .title { font-weight: 600; font-size: 15px; }
  .bar { fill: #8c959f; }
  .ours { fill: #0a7d55; }
  @media (prefers-color-scheme: dark) {
    text { fill: #e6edf3; }
    .bar { fill: #6e7681; }
    .ours { fill: #3fb985; }
  }
"""


@dataclass(frozen=True)
class Bar:
    """One bar: what it stands for, how long it is, what is written at its end."""

    label: str
    value: float
    text: str
    is_ours: bool = False


@dataclass(frozen=True)
class Panel:
    """Bars that share a scale."""

    title: str
    bars: list[Bar]

    @property
    def height(self):
        """How much room it takes."""
        return TITLE + ROW * len(self.bars)


def draw(panels, title):
    """Return the SVG of these panels, one below the other."""
    parts, top = [], MARGIN
    for panel in panels:
        parts += _panel(panel, top)
        top += panel.height
    height = top + MARGIN
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" role="img" viewBox="0 0 {WIDTH} {height}" '
        f'width="{WIDTH}" height="{height}">'
    )
    return "\n".join(
        [head, f"<title>{escape(title)}</title>", f"<style>{STYLE}</style>", *parts, "</svg>", ""]
    )


def _panel(panel, top):
    longest = max((bar.value for bar in panel.bars), default=0) or 1
    parts = [_text("title", MARGIN, top + TITLE / 2, panel.title)]
    for number, bar in enumerate(panel.bars):
        middle = top + TITLE + ROW * number + ROW / 2
        length = max(1.0, bar.value / longest * (WIDTH - LABELS - VALUES - MARGIN))
        kind = "ours" if bar.is_ours else "bar"
        place = f'x="{LABELS}" y="{middle - BAR / 2:g}" width="{length:.1f}" height="{BAR}"'
        parts += [
            _text("label", LABELS - 8, middle, bar.label, "end"),
            f'<rect class="{kind}" {place} rx="2"/>',
            _text("value", round(LABELS + length + 6, 1), middle, bar.text),
        ]
    return parts


def _text(kind, x, y, text, anchor="start"):
    return f'<text class="{kind}" x="{x:g}" y="{y:g}" text-anchor="{anchor}">{escape(text)}</text>'
