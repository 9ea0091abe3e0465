"""Worker infrastructure: connections, threads, the watchdog and the supervisor."""
