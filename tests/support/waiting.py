"""Wait for a condition in an async test. Synchronous tests use ``until`` of ``processes/cluster.py``."""

import asyncio
from collections.abc import Callable
from itertools import count
from typing import Final

WAIT_S: Final = 90.0  # on real time, a busy machine is several times slower than an idle one
POLL_S: Final = 0.005
EAGER_TURNS: Final = 200  # enough for what waits for no timer, thread or process


async def until(condition: Callable[[], object]) -> None:
    """Return once a condition holds. ``condition`` may be a plain or an async function."""
    async with asyncio.timeout(WAIT_S):
        for turn in count():
            result = condition()
            is_eager = turn < EAGER_TURNS
            if asyncio.iscoroutine(result):
                result, is_eager = await result, False  # it asks a server
            if result:
                return
            await asyncio.sleep(0 if is_eager else POLL_S)
