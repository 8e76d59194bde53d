"""Keep Python's cyclic garbage collector from repeatedly scanning a large state."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

# A state with at least this many tasks is exempted from garbage collection, because scanning it stalls the event loop.
LARGE_STATE_TASKS: Final = 10_000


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
