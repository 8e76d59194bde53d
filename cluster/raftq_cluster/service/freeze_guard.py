"""Keep a request that has waited through a long freeze from being applied after its idempotency key has expired.

A client whose node is frozen retries at another node. The first copy stays in the frozen node's socket, or on its way
to the log, and would be applied a second time when the freeze ends. Two rules prevent that:

1. Each operation with a key gets a deadline in log time, which the state machine enforces
   (``RequestHeader.apply_by_ms``). So it does not matter where the operation waits after this node has submitted it.
   The deadline counts from the last check for a freeze, because the request may have waited in a socket since then.
2. If the log time has jumped between two checks, any socket may hold such a request. So the node drops all requests
   that it has not submitted yet, and only then do deadlines count from the new time.

The checks use the log time, because it also shows a freeze in which this machine's clocks stood still. A large forward
step of the log time therefore looks like a freeze. ``docs/guarantees.md`` lists the cases that these rules do not
cover.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Any, Final

from raftq_cluster.core.operations import Operation, Uploaded

CHECK_INTERVAL_S: Final = 0.25
# A key lives for five minutes. These two limits take one of them, which leaves four for a client's retries.
LONG_FREEZE_MS: Final = 30_000
APPLY_WITHIN_MS: Final = 30_000  # longer than a node waits for the slowest disk

_log: Final = logging.getLogger(__name__)


class FreezeGuard:
    """Gives operations their deadlines, and watches for freezes. ``now_ms`` returns the log time.

    Until :meth:`run` begins, operations get no deadline. So a test can move a fake clock as it likes.
    """

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._apply_by_ms: int | None = None
        # Each part of the node that holds requests adds a function that drops them, such as by closing connections.
        self.on_freeze: Final[list[Callable[[], None]]] = []

    def with_deadlines(self, operations: Sequence[Operation]) -> Sequence[Operation]:
        """Return the operations, with the current deadline in each one that has an idempotency key."""
        if (apply_by_ms := self._apply_by_ms) is None:
            return operations
        return [_with_deadline(operation, apply_by_ms) for operation in operations]

    async def run(self) -> None:
        """Check for freezes until cancelled."""
        checked_ms = self._now_ms()
        while True:
            self._apply_by_ms = checked_ms + APPLY_WITHIN_MS
            await asyncio.sleep(CHECK_INTERVAL_S)
            earlier_ms, checked_ms = checked_ms, self._now_ms()
            if (pause_ms := checked_ms - earlier_ms) > LONG_FREEZE_MS:
                _log.warning(
                    "closing all client connections after a long pause or a step of the log time",
                    extra={"pause_ms": pause_ms},
                )
                await self._drop_requests()

    async def _drop_requests(self) -> None:
        # A server knows a connection only a few iterations of the event loop after it was accepted, so drop twice.
        for _ in range(2):
            for drop in self.on_freeze:
                drop()
            await asyncio.sleep(CHECK_INTERVAL_S)


def _with_deadline(operation: Any, apply_by_ms: int) -> Any:
    header = getattr(operation, "header", None)
    if header is not None and header.key:
        return operation._replace(header=header._replace(apply_by_ms=apply_by_ms))
    # The deadline of an upload counts from its last part, because a slow link may need minutes for all parts.
    if type(operation) is Uploaded:
        return operation._replace(operation=_with_deadline(operation.operation, apply_by_ms))
    return operation
