"""How a worker finds and leases jobs.

`claimer` is the loop, and uses the rest:

- `lanes` says where jobs are due, and in which order to take them.
- `paused` says which queues to leave out.
- `claim_sender` takes the jobs of one lane.
- `pace` says how long to wait when there are none. A `listener` ends that wait early.
- `stop_conditions` says when the worker is done.

The other modules only save time: `scans` and `task_search` keep queries short, and `peers` keeps
idle workers from all polling for one job.
"""
