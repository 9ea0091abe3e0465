"""How the databases find the rows of every hot statement, and which of them are locked on the way.

The statements are those that the package sends: each is explained just before it is run. The
large tables have 30,000 rows; NOBROKER_PLAN_ROWS=1000000 in the environment makes it a million.
"""

TAGS = ["dialect", "locks", "plans"]
