"""Choose the size of randomized and exhaustive tests.

By default, they run a sample that is large enough to find each injected bug. ``HYPOTHESIS_PROFILE=long scripts/test
--all`` runs all cases, with new random data for Hypothesis.
"""

import os
from typing import Final, TypeVar

T = TypeVar("T")

IS_LONG: Final = os.environ.get("HYPOTHESIS_PROFILE") == "long"


def bounded(some: T, everything: T) -> T:
    """Return ``everything`` with ``HYPOTHESIS_PROFILE=long``, and otherwise ``some``."""
    return everything if IS_LONG else some
