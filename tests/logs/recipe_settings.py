"""Settings of a project with a root logger, to which all recipes of the manual are added."""

from tests.concurrency.programs.settings import *  # noqa: F403
from tests.docs.pages import page

LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["console"], "level": "WARNING"},
}
for _block in page("docs/how-to/logging.md").of("python"):
    if "logging" in _block.marks:
        exec(_block.text)
