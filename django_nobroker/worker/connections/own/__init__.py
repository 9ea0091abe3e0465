"""The worker's own connections, which claim jobs, renew leases and save outcomes.

`connection` runs their queries through outages. Several threads take turns on the `housekeeping`
connection, and on SQLite all take turns with the `write_lock`.
"""
