"""A customer imports contacts from a CSV file. README.md explains it."""
