"""Limit the request rate of one connection, with a burst of two seconds' worth.

This is a token bucket, like TaskQ's ``-taskq.maxrate``. Requests above the limit wait; they are not refused.
"""

from typing import Final

# A connection may send as many requests at once as its rate limit allows in this many seconds.
_BURST_S: Final = 2


class TokenBucket:
    """The token bucket of one connection.

    Args:
        rate: requests per second, 1 or more.
        now_s: the time in seconds, of any monotonic clock.
    """

    __slots__ = ("_rate", "_refilled_s", "_tokens")

    def __init__(self, rate: int, now_s: float) -> None:
        self._rate = rate
        self._tokens = float(_BURST_S * rate)
        self._refilled_s = now_s

    def take(self, wanted: int, now_s: float) -> int:
        """Take up to ``wanted`` tokens, and return how many were taken."""
        gained = (now_s - self._refilled_s) * self._rate
        self._refilled_s = now_s
        self._tokens = min(self._tokens + gained, float(_BURST_S * self._rate))
        taken = min(wanted, int(self._tokens))
        self._tokens -= taken
        return taken

    def wait_s(self) -> float:
        """Return the seconds until the next token is available, counted from the last call of :meth:`take`."""
        return max(0.0, 1.0 - self._tokens) / self._rate
