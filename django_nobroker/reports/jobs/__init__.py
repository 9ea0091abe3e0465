"""Describes jobs for lists and pages: their state, their history and what they wait for."""
