"""Ordinary jobs on a site with a replica, a log table, tenants and more, under real workers.

- `matrix` lists the sites, workers and events, and which of them meet.
- `settings` and `parts` make up a site, and `jobs` has its tasks.
- `test_site` has one test for each case, and checks the same promises in all of them.
- `test_next_job` runs the jobs of `untidy`, and compares each session with a new login's.

To add a job, write it in `jobs`. To add a part, give it a block in `settings` and a site in
`matrix`.

FURNISHED_PARTS   comma-separated parts that replace those of each site, to find the one at fault
FURNISHED_SEED    the order of the jobs in `test_next_job`
ORDINARY_PACKAGE  a checkout of another release, whose workers are tested instead
"""

TAGS = ["faults"]
