"""What a worker runs on: connections, threads, the watchdog and the supervisor."""
