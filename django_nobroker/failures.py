"""An alias of `values.failures`."""

import sys

from .values import failures

sys.modules[__name__] = failures
