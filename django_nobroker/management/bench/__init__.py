"""Measures the queue on the project's own database server, and never touches the project's jobs.

`rounds.run` is the entry point. For each measurement it creates a scratch database, runs a child
process in it, and drops it. This module imports nothing: the child loads it before Django is set
up.
"""
