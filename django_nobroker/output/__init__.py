"""How jobs appear in output: their masked texts, and the keys of their log records."""
