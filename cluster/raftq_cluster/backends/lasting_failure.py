"""Report work that keeps failing. Each background loop that retries has a ``LastingFailure``.

The node publishes the warnings of these objects. So the failures appear in ``raftq check``, the dashboard and the
alerts, and not only in the node's log.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

# Work that keeps failing for this long causes a warning. A failover takes less time, so it causes no such warning.
LASTING_S: Final = 5.0
# A failure is forgotten this long after the last failed try. Every loop retries sooner than this, so a failure stays
# reported for as long as its loop keeps failing.
FORGET_S: Final = 90.0

_log: Final = logging.getLogger(__name__)


def _loop_time() -> float:
    return asyncio.get_running_loop().time()


class LastingFailure:
    """Logs the failures of one kind of work, and warns of them once they have lasted for ``LASTING_S``.

    The argument ``what`` is the start of the message, as in "the log cannot be compacted". It must not name a queue,
    because clients can read the message whatever their permissions.
    """

    def __init__(self, what: str, monotonic: Callable[[], float] = _loop_time) -> None:
        self._what = what
        self._monotonic = monotonic
        self._message = ""
        self._first_s = self._last_s = 0.0

    @property
    def message(self) -> str:
        """Why the last attempt failed; "" if it succeeded."""
        return (
            self._message if self._message and self._monotonic() < self._last_s + FORGET_S else ""
        )

    @property
    def warning(self) -> str:
        """The error message if attempts have been failing for ``LASTING_S``, otherwise ""."""
        return self.message if self._last_s - self._first_s >= LASTING_S else ""

    def note(self, reason: object, level: int = logging.WARNING) -> None:
        """Record a failed attempt, and log it unless the last one failed in the same way."""
        previous = self.message
        self._last_s = self._monotonic()
        self._message = f"{self._what}: {reason}"
        if not previous:
            self._first_s = self._last_s
        if self._message != previous:
            _log.log(level, "%s", self._message, exc_info=level >= logging.ERROR)

    def note_bug(self, error: Exception) -> None:
        """Record an unexpected exception. Only the log gets its text, which may quote a client's data."""
        self.note(f"internal error ({type(error).__name__})", logging.ERROR)

    def clear(self) -> None:
        """Record a successful attempt."""
        self._message = ""


def warnings_of(*failures: LastingFailure) -> tuple[str, ...]:
    """Return the warnings of the failures that have lasted for ``LASTING_S``."""
    return tuple([failure.warning for failure in failures if failure.warning])
