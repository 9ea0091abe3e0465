"""An alias of `values.arguments`."""

import sys

from .values import arguments

sys.modules[__name__] = arguments
