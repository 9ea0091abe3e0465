"""The sessions that jobs take turns with under `--shared-connections`.

`sharing` has the sessions and the line for them, and `borrowing` is a job's side of it.
`newcomers` keeps too many jobs from starting only to wait.
"""
