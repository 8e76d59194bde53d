"""Find objects in reference cycles. A node with a large state collects them only in a long pause."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def no_cyclic_garbage(package: str = "") -> Iterator[None]:
    """Fail if the block creates and drops an instance of a package's class that reference counting does not free.

    Without ``package``, an object of any class counts.
    """
    # Keep all existing objects alive, so that the leftovers of other tests are not reported.
    _earlier = gc.get_objects()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        yield
        gc.collect()
        names = {f"{type(item).__module__}.{type(item).__name__}" for item in gc.garbage}
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
    leaked = sorted(name for name in names if name.startswith(package))
    assert not leaked, f"in reference cycles: {leaked}"
