"""Calculate the digest of this node's state in the background, for ``raftq cluster verify``.

A large state takes longer than a client waits for one response, so the client polls with the ``entry`` of the first
reply. Behind a load balancer, a poll can reach any node. So ``entry`` means "a state at least this new", and each node
that is asked calculates its own digest, one at a time.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

from raftq_cluster.backends.verification import PENDING, MemberDigest
from raftq_cluster.process_memory import wait_any

REPORT_S: Final = 1.0  # how long a request waits for a pending digest


class Verifier:
    """Keeps the latest calculation. ``calculate`` returns the current log index, and the digest at that index."""

    def __init__(
        self, node_id: str, calculate: Callable[[], Coroutine[Any, Any, tuple[int, MemberDigest]]]
    ) -> None:
        self._pending = MemberDigest(node_id, PENDING, "")
        self._calculate = calculate
        self._task: asyncio.Task[tuple[int, MemberDigest]] | None = None
        self._began_at = 0  # the applied log index when ``_task`` was created

    async def report(self, entry: int, applied: int) -> tuple[int, MemberDigest]:
        """Return a log index and its digest, or else the entry to poll for and ``PENDING``. Pass 0 to start."""
        wanted = min(entry or applied, applied)
        if self._task is None or (self._task.done() and (not entry or self._began_at < wanted)):
            self._task = asyncio.create_task(self._calculate(), name="state digest")
            self._began_at = applied
        task, is_recent = self._task, self._began_at >= wanted
        await wait_any([task], REPORT_S)
        if is_recent and task.done() and not task.cancelled():
            return task.result()
        return wanted, self._pending

    async def close(self) -> None:
        """Cancel the calculation. Idempotent."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait([task])
