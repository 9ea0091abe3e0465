"""Finds jobs by their ID, by filters or by text."""
