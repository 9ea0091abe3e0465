"""What workers, `Queue.lease()` and the HTTP API have in common as consumers of a queue."""
