"""An alias of `values.metadata`."""

import sys

from .values import metadata

sys.modules[__name__] = metadata
