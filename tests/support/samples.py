"""How much of a large search a run of the tests does: a part that still finds each mutant, or all of it.

``HYPOTHESIS_PROFILE=long scripts/test --all`` does all of it, with new random data for hypothesis.
"""

import os
from typing import Final, TypeVar

T = TypeVar("T")

IS_LONG: Final = os.environ.get("HYPOTHESIS_PROFILE") == "long"


def bounded(some: T, everything: T) -> T:
    """Choose between a part and all."""
    return everything if IS_LONG else some
