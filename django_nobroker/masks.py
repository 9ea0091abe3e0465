"""An alias of `values.masks`."""

import sys

from .values import masks

sys.modules[__name__] = masks
