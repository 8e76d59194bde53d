"""Log the progress of a slow start, so that an operator can tell it from a node that hangs."""

import logging
from collections.abc import Callable
from typing import Final

_log: Final = logging.getLogger(__name__)

INTERVAL_S: Final = 2.0


class StartProgress:
    """Logs nothing for ``INTERVAL_S`` after it is made, and then at most one line in each interval."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._logged_s = monotonic()

    def note_loaded(self, done: int, total: int) -> None:
        """Report how much of the snapshot is in memory, in any unit."""
        if self._is_due():
            _log.info("starting: %d %% of the snapshot is loaded", 100 * done // total)

    def note_replayed(self, index: int, last_index: int | None = None) -> None:
        """Report the last applied entry, and the end of the log if it is known."""
        if (last_index is None or index < last_index) and self._is_due():
            end = "" if last_index is None else f" of {last_index}"
            _log.info("starting: the log is replayed up to entry %d%s", index, end)

    def _is_due(self) -> bool:
        now_s = self._monotonic()
        if is_due := now_s - self._logged_s >= INTERVAL_S:
            self._logged_s = now_s
        return is_due
