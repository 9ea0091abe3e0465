"""A task module that the web server cannot import."""

import a_library_that_only_workers_have  # noqa: F401
