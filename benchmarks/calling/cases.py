"""The cases of the benchmark: what each job does, and how many there are."""

from typing import NamedTuple

# The variable that tells workers the name of the case.
VARIABLE = "BENCHMARK_CASE"


class Case(NamedTuple):
    """A kind of job, with its default sizes."""

    slots: tuple[int, ...]
    # The number of jobs for each slot.
    waves: int
    # The duration of a job's only query. None if the job calls the API between two queries.
    query_seconds: float | None = None

    @property
    def calls_api(self):
        """Whether its jobs call the slow API."""
        return self.query_seconds is None


CASES = {
    "calls": Case(slots=(200, 1000), waves=2),
    "queries": Case(slots=(10,), waves=2, query_seconds=0.2),
    "short": Case(slots=(50,), waves=10, query_seconds=0),
}
