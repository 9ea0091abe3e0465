"""The connections on which jobs and signal receivers send their queries.

- `managed_thread` manages all connections of one thread, and `managed` a single connection.
- `waiting` waits until the database accepts a login, and `borrowing` until a shared session is
  free.
- `idle_closer` closes unused connections.
- `refusing` fails the queries of a job that has lost its session, and with it its tenant.
- `origins` detects the project's own SQL.
- `cursors` and `caches` track what a job leaves open.
"""
