"""Resumable jobs: `job.step()`, `remember()`, `each()`, `sleep()` and `receive()`.

A resumed handler runs again from its first line, and each of these calls skips what is already
committed. `checkpoints` has the calls, `base` their transaction, `loops` the loop of `each`, and
`keyset` and `positions` its paging. `remembered` runs calls outside a transaction.
"""

from .checkpoints import Checkpoints
from .loops import Loop

__all__ = ["Checkpoints", "Loop"]
