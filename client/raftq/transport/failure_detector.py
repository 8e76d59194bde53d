"""Decide how long a node may be silent before the client gives it up.

The first failure is detected quickly. But after it, all clients of the failed node connect to the next one, which is
then slow. If they gave that up as quickly, they would overload one node after the other. So each lost connection
lengthens the timeouts, with jitter, until a node has shown that it is not slow.
"""

import math
import random
from typing import Final

from raftq.system.real_clock import monotonic

# If calls are in flight and a node sends nothing for this time, the client pings it.
QUIET_S: Final = 0.5
# If the ping is not answered within this time, the calls are retried at the next node. A healthy node responds within
# milliseconds.
PONG_S: Final = 1.0
LARGE_QUIET_S: Final = 5.0  # both times for a large request, which is expensive to repeat
MAX_FACTOR: Final = 8.0
# A prompt answer this long after the last failure or late answer ends the long timeouts.
CALM_S: Final = 2.0
RESET_S: Final = 5.0  # times the factor: after so long without a failure, they end anyway


class FailureDetector:
    """The recent failures of all channels of one client."""

    def __init__(self) -> None:
        self._factor = 1.0
        self._reset_at = -math.inf
        self._calm_at = -math.inf

    def note_failure(self) -> None:
        """Record that a connection has broken or gone silent."""
        growth = random.uniform(1.5, 2.5)  # noqa: S311 - jitter, not security
        self._factor = min(MAX_FACTOR, self.timeout_s(1.0, math.inf) * growth)
        self._reset_at = monotonic() + RESET_S * self._factor
        self._calm_at = monotonic() + CALM_S

    def note_answer(self, waited_s: float) -> None:
        """Record that a node has answered, ``waited_s`` after it was pinged. Pass 0 if it needed no ping."""
        if self._factor == 1.0:
            return
        if waited_s > QUIET_S:
            self._calm_at = monotonic() + CALM_S
        elif monotonic() >= self._calm_at:
            self._factor = 1.0

    def timeout_s(self, usual_s: float, left_s: float) -> float:
        """Return ``usual_s``, or more after failures. A call that has ``left_s`` keeps most of that for other nodes."""
        if monotonic() >= self._reset_at:
            return usual_s
        return max(usual_s, min(usual_s * self._factor, left_s / 4))
