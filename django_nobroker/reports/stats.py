"""The path by which pickles of earlier releases name `QueueStats`, such as those in a cache."""

from .statistics.stats import QueueStats

__all__ = ["QueueStats"]
