"""Helpers for a project's tests. They use the test's connection, so they work in a TestCase."""

from .assertions import JobAssertions, enqueued
from .immediate import ImmediateBackend
from .running import run_due, run_interrupted

__all__ = ["ImmediateBackend", "JobAssertions", "enqueued", "run_due", "run_interrupted"]
