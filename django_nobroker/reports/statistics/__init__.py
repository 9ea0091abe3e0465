"""Counts, rates and run times of queues and tasks."""
