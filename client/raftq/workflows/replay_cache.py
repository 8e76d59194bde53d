"""Keep the machines of long workflows, and of those with updates, so that the next claim here replays only newer entries.

Otherwise a ``flow.map`` would replay all earlier children whenever some have ended (``scripts/bench map``).

The journal stays the only truth. A machine is kept as of an entry that it has written itself, and is used only if the
journal still has that entry in that place. So a refused commit, a restore and a restart only cause a full replay.
"""

import asyncio
from typing import Final, NamedTuple

from raftq.wire.journal.entries import MAX_JOURNAL_BYTES
from raftq.workflows.journal import Bookmark
from raftq.workflows.machine import WorkflowMachine

MIN_EVENTS: Final = 100  # fewer replay in a few milliseconds
MIN_BYTES: Final = 256 * 1024  # unless the journal has this size
KEEP_S: Final = 60.0
# For one function in one worker. The machine of a ``def`` body has a thread.
MAX_MACHINES: Final = 100
MAX_BYTES: Final = 2 * MAX_JOURNAL_BYTES  # of their journals


class Cached(NamedTuple):
    """A machine, and the last entry that it has seen."""

    machine: WorkflowMachine
    bookmark: Bookmark
    expiry: asyncio.TimerHandle


class ReplayCache:
    """The machines of one workflow function in one worker, by task id."""

    def __init__(self) -> None:
        self._cached: dict[str, Cached] = {}  # oldest first

    def put(self, id_: str, machine: WorkflowMachine, bookmark: Bookmark) -> bool:
        """Keep a machine, and close it later. Return False if it is not worth keeping."""
        # A caller waits for each update, and the next one usually follows soon.
        is_long = machine.event_count >= MIN_EVENTS or bookmark.size_bytes >= MIN_BYTES
        is_worth_keeping = is_long or machine.replies.updates
        if not is_worth_keeping or machine.is_deadlocked():
            return False
        self._evict(id_)
        expiry = asyncio.get_running_loop().call_later(KEEP_S, self._evict, id_)
        self._cached[id_] = Cached(machine, bookmark, expiry)
        while len(self._cached) > MAX_MACHINES or self._size_bytes() > MAX_BYTES:
            self._evict(next(iter(self._cached)))
        return True

    def take(self, id_: str) -> Cached | None:
        """Remove and return the machine of a task. The caller closes it."""
        if cached := self._cached.pop(id_, None):
            cached.expiry.cancel()
        return cached

    def clear(self) -> None:
        """Close all machines."""
        for id_ in list(self._cached):
            self._evict(id_)

    def _evict(self, id_: str) -> None:
        if cached := self.take(id_):
            cached.machine.close()

    def _size_bytes(self) -> int:
        return sum(cached.bookmark.size_bytes for cached in self._cached.values())
