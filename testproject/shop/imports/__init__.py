"""A customer imports contacts from a CSV file. docs/how-to/import-workflow.md explains it."""
