"""What can happen in a history. An action calls the documented API, and tells the ledger.

An action whose job doesn't exist does nothing, so any part of a history can be played.
"""

from . import consumers, controls, operator, site
from .base import ACTIONS, Call

__all__ = ["ACTIONS", "Call", "consumers", "controls", "operator", "site"]
