"""A clock that keeps running while an application's tests freeze time."""

import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Final

# raftq's modules load on first use, which can be in a test in which freezegun has already replaced the function.
monotonic: Final[Callable[[], float]] = partial(
    getattr(sys.modules.get("freezegun.api"), "real_monotonic", time.monotonic)
)
"""The monotonic clock, for threads without an event loop.

It is wrapped in ``partial``, because libraries that freeze time in tests replace direct references to the function.
"""
