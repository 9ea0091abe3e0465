"""An alias of `integrations.adapters`."""

import sys

from .integrations import adapters

sys.modules[__name__] = adapters
