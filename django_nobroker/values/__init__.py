"""Validates, encodes and masks what users pass in. Nothing here uses the database."""
