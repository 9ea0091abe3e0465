"""The worker's own connections, which claim jobs, renew leases and save outcomes.

`connection` runs their queries, and reconnects after an outage. Several threads share the
`housekeeping` connection. On SQLite, each thread needs the `write_lock`.
"""
