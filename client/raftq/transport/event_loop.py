"""Find out whether code runs in an event loop, and move a call into the client's event loop.

Calls of a synchronous client begin in the thread of the caller, without an event loop. See ``DESIGN.md``.
"""

import asyncio
import time
from asyncio import _get_running_loop
from collections.abc import Callable
from functools import partial
from typing import Final

monotonic: Final = partial(time.monotonic)
"""The monotonic clock, for threads without an event loop.

It is wrapped in ``partial``, because libraries that freeze time in tests replace direct references to the function.
"""

running_loop: Final[Callable[[], asyncio.AbstractEventLoop | None]] = _get_running_loop
"""Return the event loop that runs in this thread, or None."""


async def enter_loop() -> None:
    """Move the calling coroutine into the client's event loop, where it can wait and create asyncio tasks."""
    if running_loop() is None:
        await asyncio.sleep(0)  # yields None to ``Client``, which hands the coroutine to the loop
