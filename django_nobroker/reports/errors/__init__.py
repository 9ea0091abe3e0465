"""Reads stored errors, and groups them by cause."""
