"""The job lists: filters, search, bulk actions, export, and the views grouped by error."""
