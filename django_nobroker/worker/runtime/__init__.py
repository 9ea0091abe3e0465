"""A worker's processes: how they start, handle signals, restart and are supervised."""
