"""An alias of `values.payloads`."""

import sys

from .values import payloads

sys.modules[__name__] = payloads
