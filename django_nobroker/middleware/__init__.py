"""Middleware carries context from the code that enqueues a job to each attempt of that job."""

from .locale import LocaleMiddleware

__all__ = ["LocaleMiddleware"]
