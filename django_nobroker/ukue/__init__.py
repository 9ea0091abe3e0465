"""Exchanges jobs with ukue, a queue in one SQLite file."""
