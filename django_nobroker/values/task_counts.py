"""The outcomes and run times of a task's attempts, in a form that can be summed.

Counts and sums are exact. Percentiles come from a histogram, and are within 13% of the true value.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

# Bucket N holds the run times that are nearest to 2 ** (N / 3) seconds. Bucket numbers are stored,
# so this must never change.
BUCKETS_PER_DOUBLING = 3
SHORTEST = 1e-6
SUMS = ("done", "failed", "dead", "run_seconds")
COLUMNS = (*SUMS, "longest", "histogram")


@dataclass(slots=True)
class TaskCounts:
    """Some attempts of a task. `failed` counts attempts, including those after which a job died."""

    done: int = 0
    failed: int = 0
    dead: int = 0
    run_seconds: float = 0.0
    # These two cover only the last run of a successful attempt. The keys are bucket numbers.
    longest: float = 0.0
    histogram: dict[str, int] = field(default_factory=dict)

    @classmethod
    def from_row(cls, *row: Any) -> TaskCounts:
        """Return the counts for the stored values of COLUMNS."""
        done, failed, dead, run_seconds, longest, histogram = row
        return cls(done, failed, dead, run_seconds, longest, json.loads(histogram))

    def as_row(self) -> dict[str, Any]:
        """Return the values of COLUMNS, for storing."""
        histogram = json.dumps(self.histogram, separators=(",", ":"))
        return {name: getattr(self, name) for name in COLUMNS} | {"histogram": histogram}

    def add_success(self, *times: float) -> None:
        """Count one or more attempts that succeeded, given their seconds."""
        self.done += len(times)
        self.run_seconds += sum(times)
        self.longest = max(self.longest, *times)
        buckets = [round(BUCKETS_PER_DOUBLING * math.log2(max(one, SHORTEST))) for one in times]
        for bucket, count in Counter(buckets).items():
            self.histogram[str(bucket)] = self.histogram.get(str(bucket), 0) + count

    def add_failure(self, seconds: float, *, is_dead: bool = False) -> None:
        """Count an attempt that failed."""
        self.failed += 1
        self.dead += is_dead
        self.run_seconds += seconds

    def add(self, other: TaskCounts) -> None:
        """Add other counts to these."""
        self.done += other.done
        self.failed += other.failed
        self.dead += other.dead
        self.run_seconds += other.run_seconds
        self.longest = max(self.longest, other.longest)
        for bucket, count in other.histogram.items():
            self.histogram[bucket] = self.histogram.get(bucket, 0) + count

    @property
    def attempts(self) -> int:
        """The number of attempts that succeeded or failed."""
        return self.done + self.failed

    @property
    def failure_rate(self) -> float | None:
        """The share of attempts that failed, or None if there were no attempts."""
        return self.failed / self.attempts if self.attempts else None

    def run_time(self, percentile: int) -> float | None:
        """Return a percentile of the successful attempts in seconds, or None if there were none."""
        rank = math.ceil(self.done * percentile / 100)
        if rank < self.done:
            for bucket in sorted(self.histogram, key=int):
                rank -= self.histogram[bucket]
                if rank <= 0:
                    return min(math.exp2(int(bucket) / BUCKETS_PER_DOUBLING), self.longest)
        return self.longest if self.done else None
