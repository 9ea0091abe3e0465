"""When jobs that have lost leases take turns in a worker process.

A job that crashes its process must not use up the attempts of the jobs beside it. But a deploy that
kills a worker looks the same, so jobs wait only when another crash would be costly.
"""

from __future__ import annotations

# A job that has lost fewer leases never waits for a turn.
REPEATED_LOSSES = 2
# Deploys rarely cost one job this many leases.
MANY_LOSSES = 5


def needs_own_turn(lease_losses: int, attempts: int, max_attempts: int) -> bool:
    """Return whether a waiting job must not start beside any job that has lost a lease."""
    # Retrying a dead letter resets its attempts, but not its count of lost leases.
    keeps_crashing = min(lease_losses, attempts) >= MANY_LOSSES
    return keeps_crashing or (lease_losses >= REPEATED_LOSSES and attempts + 1 >= max_attempts)
