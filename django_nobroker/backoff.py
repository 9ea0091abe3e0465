"""An alias for imports and pickles that name the earlier module of BackoffPolicy."""

from .policies import BackoffPolicy

__all__ = ["BackoffPolicy"]
