"""The sessions that jobs take turns with under `--shared-connections`.

`sharing` has the sessions and the line for them. `newcomers` starts no more jobs of a task while
many are in that line.
"""
