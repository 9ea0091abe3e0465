"""Finds secrets, and hides them in payloads and in free text."""
