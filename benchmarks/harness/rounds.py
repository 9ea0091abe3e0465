"""The arithmetic of rounds: medians, and ratios within one round.

Two programs measured at different times are compared by nothing: the machine was another one.
Measured side by side in every round, they are compared by the median of the rounds' ratios.
"""

import statistics
from dataclasses import dataclass

RATES = ("enqueue", "enqueue_many", "drain")
TIMES = ("p50", "p95")
MEASURES = (*RATES, *TIMES)


@dataclass(frozen=True)
class Figure:
    """The middle, the least and the most of what the rounds gave."""

    median: float
    least: float
    most: float

    def __str__(self):
        return f"{number(self.median)} ({number(self.least)}–{number(self.most)})"

    @classmethod
    def of(cls, values):
        """Return the figure of these values; None of none."""
        found = [value for value in values if value is not None]
        return cls(statistics.median(found), min(found), max(found)) if found else None


def number(value):
    """Write a value with three digits that mean something; a dash for None."""
    if value is None:
        return "–"
    if value >= 100:
        return f"{float(f'{value:.3g}'):,.0f}"
    return f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def order(items, number):
    """Return the items in the order of a round: each round begins one further on."""
    start = number % len(items) if items else 0
    return [*items[start:], *items[:start]]


def names(rounds):
    """Return the contestants that took part, in the order in which they first appear."""
    return list(dict.fromkeys(name for one in rounds for name in one))


def figures(rounds, name):
    """Return {measure: Figure or None} of one contestant."""
    return {
        measure: Figure.of(one.get(name, {}).get(measure) for one in rounds) for measure in MEASURES
    }


def ratio(rounds, name, base, measure):
    """Return the Figure of a contestant's value divided by the base's in the same round."""
    quotients = []
    for one in rounds:
        above, below = (one.get(who, {}).get(measure) for who in (name, base))
        if above is not None and below:
            quotients.append(above / below)
    return Figure.of(quotients)


def errors(rounds):
    """Return {name: the first error} of the contestants that failed in any round."""
    found = {}
    for one in rounds:
        for name, result in one.items():
            if "error" in result:
                found.setdefault(name, result["error"])
    return found
