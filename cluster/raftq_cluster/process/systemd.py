"""Tell the service manager (systemd) that the node is ready, alive or stopping. Source: sd_notify(3).

If no service manager listens, nothing happens.
"""

import asyncio
import contextlib
import socket
from collections.abc import Mapping
from typing import Final

READY: Final = "READY=1"
STOPPING: Final = "STOPPING=1"
_ALIVE: Final = "WATCHDOG=1"
_PINGS_PER_PERIOD: Final = 2  # sd_watchdog_enabled(3) asks for one every half period


class ServiceManager:
    """Reports to systemd. Without the variable ``NOTIFY_SOCKET``, its methods do nothing."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._address = environ.get("NOTIFY_SOCKET", "")
        period_us = environ.get("WATCHDOG_USEC", "")
        self._ping_interval_s = (
            int(period_us) / 1e6 / _PINGS_PER_PERIOD if period_us.isdigit() else 0.0
        )

    def notify(self, state: str) -> None:
        """Send a notification, such as ``READY``. Errors of the socket are ignored."""
        if not self._address:
            return
        # A leading @ stands for the NUL of Linux's abstract namespace.
        address = "\0" + self._address[1:] if self._address[0] == "@" else self._address
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.sendto(state.encode(), socket.MSG_DONTWAIT, address)

    async def keep_alive(self) -> None:
        """Ping the watchdog until cancelled. If the event loop hangs, the pings stop and systemd restarts the node."""
        while self._address and self._ping_interval_s:
            self.notify(_ALIVE)
            await asyncio.sleep(self._ping_interval_s)
