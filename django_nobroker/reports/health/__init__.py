"""The health check: one list of findings for the admin, the command and the URLs.

Start with `kinds` and `verdict`. The checks are in a module for each subject, and share what
they read through `facts`. `sentences` fills in the messages for a terminal.
"""

from .facts import Depth, Facts
from .findings import Finding
from .kinds import Kind, Level
from .verdict import Health, check, check_all, find, judge, periodic_problems

__all__ = [
    "Depth",
    "Facts",
    "Finding",
    "Health",
    "Kind",
    "Level",
    "check",
    "check_all",
    "find",
    "judge",
    "periodic_problems",
]
