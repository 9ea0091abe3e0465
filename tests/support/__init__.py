"""What the tests of several folders share."""

import os

# Seconds after which whatever a test waits for will not come. Nothing is measured by it.
DEADLINE = 60.0
# Whether random tests play more seeds, and matrices more cases: `runtests.py --full`.
IS_FULL = bool(os.environ.get("NOBROKER_TEST_FULL"))
