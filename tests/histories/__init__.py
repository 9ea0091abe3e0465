"""Searches seeded random histories for broken promises of the manual.

One thread plays a site, its consumers and an operator, on a simulated clock. So a seed always gives
the same history, and no history has a race. Read the files in this order:

project.py      the settings, the tasks and the options of their jobs
actions/        what can happen in a history
ledger.py       what was asked for, and what has become of each job
promises.py     what the manual says about that
exemptions.py   the known faults that the manual admits
history.py      plays actions, and checks the promises
search.py       draws a history from a seed, counts findings, and shrinks a history that fails
clock.py        the time of the package and of the database
"""
