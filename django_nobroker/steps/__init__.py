"""Resumable jobs: `job.step()`, `job.each()`, `job.sleep()` and `job.receive()`.

A resumed handler runs again from its first line, and each of these calls skips what is already
committed. `checkpoints` has the calls, `base` their transaction, `loops` the loop of `each`, and
`keyset` and `positions` its paging.
"""

from .checkpoints import Checkpoints
from .loops import Loop

__all__ = ["Checkpoints", "Loop"]
