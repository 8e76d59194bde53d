"""Log when the event loop is blocked on a disk. A separate thread does this, because the blocked loop cannot.

Writes normally go to the page cache and return at once. But they block if the file system is frozen or waits for its
journal. The node then stops responding, and the other nodes cannot see why.
"""

import logging
import threading
from pathlib import Path
from typing import Final

_log: Final = logging.getLogger(__name__)

INTERVAL_S: Final = 1.0
MIN_BLOCKED_CHECKS: Final = 3  # consecutive checks before logging, because short waits are normal


class DiskWait:
    """Watches the thread that created it, between ``start`` and ``stop``.

    ``stat`` is the file in which Linux reports the thread's state. The state "D" means uninterruptible sleep, usually
    on a disk.
    """

    def __init__(self, stat: Path | None = None) -> None:
        self._stat = stat or Path(f"/proc/self/task/{threading.get_native_id()}/stat")
        self._blocked_checks = 0
        self._stopped = threading.Event()

    def start(self) -> None:
        threading.Thread(target=self._watch, name="disk-wait", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()

    def _watch(self) -> None:
        while not self._stopped.wait(INTERVAL_S):
            self.check()

    def check(self) -> None:
        """Check the thread's state, and log once if it has been blocked for ``MIN_BLOCKED_CHECKS`` checks in a row."""
        try:
            # The state follows the thread's name, which is in parentheses.
            is_waiting = self._stat.read_bytes().rpartition(b") ")[2].startswith(b"D")
        except OSError:  # not Linux, or out of file descriptors
            return
        self._blocked_checks = self._blocked_checks + 1 if is_waiting else 0
        if self._blocked_checks == MIN_BLOCKED_CHECKS:
            _log.error("this node is not responding because it is blocked on a disk: see dmesg")
