"""What the tests start in other processes, the faults that they cause, and long runs by name."""
