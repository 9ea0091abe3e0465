"""Jobs as people write them, stopped in each way on each kind of worker, as real processes.

- `jobs/` has the jobs, and `handlers` the part that they share. `mocks` has their servers.
- `matrix` lists the jobs, stops and workers, and what the worker promises for each combination.
- `test_stopping` runs the combinations, and makes the same assertions about each.
- `repeated` runs only when it is named.

By default each job runs once. With --full it meets each stop and each worker, but not each pair.

ORDINARY_JOBS     comma-separated names of jobs, or "all", to run with every stop on every worker
ORDINARY_PACKAGE  a checkout of another release, whose workers are tested instead
"""

TAGS = ["exits"]
