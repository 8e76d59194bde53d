"""Decide whether this node can serve: it can while its linearizable reads complete in time.

The node probes itself with such a read, one at a time. The probe takes the same path as a client's request, so possible
faults need no separate checks. The probe is late if the node is cut off in either direction, follows a leader without a
majority, is far behind, cannot write to its disk, or has lost its database. etcd's ``/readyz`` has the same check.

While a node cannot serve, it has an *outage*. It then fails new and waiting requests, so that their clients try another
node. The outage ends when a probe completes in time. A late probe does not end it, because the node may still be far
behind.

Time is counted in ticks of a timer, not read from a clock. This avoids false outages in a process that was paused or is
short of CPU: the process reads the replies waiting in its sockets before it has counted enough ticks for a timeout.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final

TICK_S: Final = 0.25
# A probe that takes longer than this, plus the backend's ``allowance_s``, starts an outage. A normal leader election
# (0.5 to 1.25 s) stays below this value. The client's timeout (5 s in ``App``) is well above it, which leaves the
# client time to try another node.
PROBE_TIMEOUT_S: Final = 1.5


class Readiness:
    """Checks regularly whether this node can serve, by timing a linearizable read (a *probe*).

    Args:
        probe: starts such a read. The read must have no timeout, and must be attempted even during an outage.
        allowance_s: returns extra seconds to add to ``PROBE_TIMEOUT_S``. They allow for delays that affect all nodes
            alike, such as a slow database.
        explain: returns the probable cause of an outage.
        on_change: is called with each new value of ``outage``.
        obstacle: returns why the node cannot deliver tasks although its probes are on time, or "".
    """

    def __init__(
        self,
        probe: Callable[[], asyncio.Future[Any]],
        allowance_s: Callable[[], float],
        explain: Callable[[], str],
        on_change: Callable[[str], None],
        obstacle: Callable[[], str] = str,
    ) -> None:
        self.outage = ""  # why the node cannot serve; "" if it can
        self._probe = probe
        self._allowance_s = allowance_s
        self._explain = explain
        self._on_change = on_change
        self._obstacle = obstacle
        # How long the current probe has run; None if none is running.
        self._waited_s: float | None = None
        self._timer: asyncio.TimerHandle | None = None

    def start(self, *, is_ready: bool) -> None:
        """Start probing. Unless ``is_ready`` is True, the node counts as unable to serve until a probe is on time."""
        self._set_outage("" if is_ready else self._explain())
        self._tick()

    def stop(self) -> None:
        """Stop probing. Idempotent."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _tick(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick)
        if self._waited_s is None:
            self._begin_probe()
            return
        self._waited_s += TICK_S
        if self._is_late():
            self._set_outage(self._explain())

    def _is_late(self) -> bool:
        return (self._waited_s or 0.0) >= PROBE_TIMEOUT_S + self._allowance_s()

    def _begin_probe(self) -> None:
        self._waited_s = 0.0
        self._probe().add_done_callback(self._on_probe_done)

    def _on_probe_done(self, probe: asyncio.Future[Any]) -> None:
        was_late = self._is_late()
        self._waited_s = None
        if probe.exception() is not None or self._timer is None:
            return
        if was_late:
            self._begin_probe()
        else:
            self._set_outage(self._obstacle())

    def _set_outage(self, outage: str) -> None:
        if outage != self.outage:
            self.outage = outage
            self._on_change(outage)
