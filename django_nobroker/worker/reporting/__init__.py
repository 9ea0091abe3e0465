"""Reports what became of jobs: log, signals, mail and counters."""
