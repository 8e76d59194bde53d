"""Handle SIGTERM and SIGINT, which stop a node, and SIGHUP, which makes it reload its files."""

import asyncio
import os
import signal
import sys
import time
from collections.abc import Callable
from typing import Final

# The exit code after a signal is this plus the signal's number, as in shells.
SIGNAL_EXIT_BASE: Final = 128
SAME_REQUEST_S: Final = 1.0


class StopSignals:
    """The first signal lets the node finish its requests. A later one ends the process at once.

    A single request to stop can arrive as several signals, because ``timeout``, many launchers and terminals signal the
    whole process group. So signals within ``SAME_REQUEST_S`` of the first one are ignored.
    """

    def __init__(
        self,
        stopping: asyncio.Event,
        monotonic: Callable[[], float] = time.monotonic,
        exit_process: Callable[[int], object] = os._exit,
    ) -> None:
        self._stopping = stopping
        self._monotonic = monotonic
        self._exit_process = exit_process
        # If the node is already stopping for another reason, the first signal ends the process.
        self._first_signal_s = float("-inf")

    def listen(self) -> None:
        """Install the signal handlers. Call it in the running event loop."""
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, self.on_signal, number)

    def on_signal(self, number: int) -> None:
        """Stop the node, or end the process if the operator does not want to wait for the drain."""
        now_s = self._monotonic()
        if not self._stopping.is_set():
            self._first_signal_s = now_s
            self._stopping.set()
        elif now_s - self._first_signal_s >= SAME_REQUEST_S:
            self._exit_process(SIGNAL_EXIT_BASE + number)


def reload_on_hangup(reload: Callable[[], None], *, has_reloadable_files: bool) -> None:
    """Call ``reload`` at each SIGHUP.

    The exception is a node that runs in a terminal and has no files to reload. It keeps the default action of SIGHUP,
    so that it exits when the terminal is closed.
    """
    if has_reloadable_files or not (sys.stdin and sys.stdin.isatty()):
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, reload)
