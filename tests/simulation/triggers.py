"""Delay a fault until a node is in a given state.

Randomly timed faults rarely hit states that last milliseconds, such as a snapshot installation, a leadership transfer
or a candidacy. If no node reaches the state in time, the fault is injected anyway, so waiting does not reduce the
number of faults.
"""

from collections.abc import Callable
from random import Random
from typing import Final

from tests.simulation.cluster import Cluster
from tests.simulation.node import SimNode
from tests.simulation.states import is_in

TIMEOUT_S: Final = 6.0
_POLL_S: Final = 0.05  # the polling interval for nodes that are down
_TURNS: Final = (0, 0, 0, 0, 0, 1, 1, 2, 5)

Injector = Callable[[SimNode | None], None]


class StateTrigger:
    """Waits until a node is in ``state``, and then for up to five more iterations of its event loop.

    ``inject`` is called once: with that node, or with None after a timeout. ``provoke`` should put some node into the
    state. It is called at the start, and again after half of the timeout.
    """

    def __init__(
        self,
        cluster: Cluster,
        state: str,
        rng: Random,
        inject: Injector,
        provoke: Callable[[], None],
    ) -> None:
        self._cluster = cluster
        self._state = state
        self._inject = inject
        self._turns = rng.choice(_TURNS)
        self._victim: SimNode | None = None
        self._provoke: Callable[[], None] | None = provoke
        self._until_ns = cluster.world.now_ns + round(TIMEOUT_S * 1e9)
        cluster.triggers[self.observe] = None
        self._poll()
        provoke()

    def observe(self, node: SimNode) -> None:
        """Check a node's state after an iteration of its event loop, and fire the trigger if it is due."""
        if self._victim is None and not node.is_removed and is_in(node, self._state):
            self._victim = node
        if self._victim is not node:
            return
        if self._turns:
            self._turns -= 1
        else:
            self._fire()

    def _poll(self) -> None:
        """Check the timeout, and poll the nodes that are down, because they have no event loop that calls us."""
        if self.observe not in self._cluster.triggers:
            return
        for node in self._cluster.nodes.values():
            if not node.is_alive and self.observe in self._cluster.triggers:
                self.observe(node)
        if self._cluster.world.now_ns >= self._until_ns:
            self._fire()
            return
        if self._provoke is not None and self._victim is None and self._is_past_half_time():
            provoke, self._provoke = self._provoke, None
            provoke()
        self._cluster.world.after_s(_POLL_S, self._poll)

    def _is_past_half_time(self) -> bool:
        return self._cluster.world.now_ns >= self._until_ns - TIMEOUT_S / 2 * 1e9

    def _fire(self) -> None:
        if self._cluster.triggers.pop(self.observe, self) is None:
            # Inject the fault in a separate event, after the node's current event loop iteration.
            self._cluster.world.after_s(0.0, lambda: self._inject(self._victim))
