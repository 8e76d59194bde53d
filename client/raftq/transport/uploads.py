"""Send uploads, the requests above ``LARGE_BYTES``, without repeating them.

A node replicates one upload at a time, so the wait depends on other clients, and a retry would start
again at the end of the line. The node fails an upload if one of its parts does not commit in time. So
a node that answers pings makes progress, and the client waits for it for up to ``upload_timeout_s``.
"""

import asyncio
from typing import Final

from raftq.errors import ConnectionLost, OutcomeUnknown, Unavailable
from raftq.system.real_clock import monotonic
from raftq.transport.api import Channel
from raftq.transport.event_loop import enter_loop
from raftq.transport.failed_attempts import MAX_RETRY_S

_OTHERS_S: Final = 120.0  # for the 256 MiB that can wait at a node, at about 2 MiB/s
_BYTES_PER_S: Final = 256 * 2**10


def upload_timeout_s(size_bytes: int) -> float:
    """Return how long an upload may take at a node that responds."""
    return min(MAX_RETRY_S, _OTHERS_S + size_bytes / _BYTES_PER_S)


class UploadQueue:
    """Sends one upload at a time to a node, where more would only use memory."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._turn = asyncio.Lock()
        self._failures = 0
        self._last_failure = ""

    async def send(self, verb: str, body: bytes, timeout_s: float) -> tuple[int, bytes]:
        """Like ``Channel.send``. If the node fails, the uploads that wait fail at once, and are not sent."""
        await enter_loop()
        deadline, failures = monotonic() + timeout_s, self._failures
        try:
            async with asyncio.timeout(timeout_s):
                await self._turn.acquire()
        except TimeoutError as error:
            reason = f"{self._channel.name}: earlier large requests did not end in time"
            raise ConnectionLost(reason) from error
        try:
            if self._failures != failures:
                raise ConnectionLost(self._last_failure)
            # For aiohttp, a timeout of 0 would be none.
            return await self._send_now(verb, body, max(0.001, deadline - monotonic()))
        finally:
            self._turn.release()

    async def _send_now(self, verb: str, body: bytes, timeout_s: float) -> tuple[int, bytes]:
        try:
            return await self._channel.send(verb, body, timeout_s)
        except (ConnectionLost, Unavailable, OutcomeUnknown) as error:
            self._failures, self._last_failure = self._failures + 1, error.detail
            if isinstance(error.__cause__, TimeoutError):
                error.args = (f"{error.detail} (the request has {len(body) / 2**20:.1f} MiB)",)
            raise
