"""Let Python's cyclic garbage collector scan a small state, and keep it from repeatedly scanning a large one."""

import asyncio
import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

# A state with at least this many tasks is exempted from garbage collection, because scanning it stalls the event loop.
LARGE_STATE_TASKS: Final = 10_000
FULL_COLLECTION_S: Final = 60.0
# No full collection runs above this many allocated objects. About 350,000 of them are the program, which is not scanned.
_MAX_COLLECTED_OBJECTS: Final = 700_000


@contextmanager
def gc_paused() -> Iterator[None]:
    """Disable the garbage collector while a state is loaded.

    Loading creates millions of objects and no garbage, and collections would triple the time that it takes.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def freeze_large_state(tasks: int) -> None:
    """Exempt all present objects from garbage collection if the state is large.

    Without this, the collector repeatedly visits a million tasks, for 70 ms each time. Reference counting still
    frees the exempted objects. Call this at the end of a ``gc_paused`` block, before the collector can visit them once.
    """
    if tasks >= LARGE_STATE_TASKS:
        gc.freeze()


def collect_regularly() -> None:
    """From now on, run a full collection once a minute, unless the process is so large that the pause would be long.

    The node's thresholds turn Python's own full collections off. Only those free a reference cycle that was in use for
    some time, such as a deleted queue or a closed connection. One takes about 20 ms at 550,000 objects.
    """

    def collect() -> None:
        collect_regularly()
        if sys.getallocatedblocks() <= _MAX_COLLECTED_OBJECTS:
            gc.collect()

    asyncio.get_running_loop().call_later(FULL_COLLECTION_S, collect)
