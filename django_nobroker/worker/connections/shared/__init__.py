"""The sessions that jobs take turns with under `--shared-connections`.

`sharing` has the sessions and the line for them. `newcomers` keeps too many jobs from starting
only to wait.
"""
