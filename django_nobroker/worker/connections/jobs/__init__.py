"""The connections on which jobs and signal receivers send their queries.

- `managed_thread` has those of a thread that the worker runs, and `managed` is one of them.
- `waiting` waits for a free connection, `borrowing` for a shared one, `idle_closer` closes unused
  ones, and `refusing` fails the queries of a job that has lost its tenant.
- `origins` notices the project's own SQL, and `cursors` and `caches` what a job leaves open.
"""
