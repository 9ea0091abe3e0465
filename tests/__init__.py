"""The suite; also the Django app that its models and handlers belong to.

Every process that runs on `tests.settings` passes here first, so this is where warnings become
errors and a driver is hidden: in the runner, in its parallel processes, and in the workers that
tests start.
"""

import os
import sys
import warnings

warnings.simplefilter("error")
# Tests fork inside jobs on purpose. Python 3.15 raises this warning; earlier versions drop it.
warnings.filterwarnings("ignore", r"This process .* is multi-threaded", DeprecationWarning)
if os.environ.get("NOBROKER_TEST_DRIVER") == "psycopg2":
    # Django prefers psycopg 3 where it can be imported.
    sys.modules["psycopg"] = None
