"""The top-level functions that act on jobs and schedules, such as `wait()` and `send()`."""
