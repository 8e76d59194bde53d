"""Scheduled actions in virtual time."""

from collections.abc import Callable
from functools import partial
from heapq import heappop, heappush
from itertools import count

from tests.support.progress.store import Store


class Timeline:
    """Moves a store's clock from one action to the next. Simultaneous ones run in the order of their scheduling."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._numbers = count()
        self._actions: list[tuple[int, int, Callable[[], object]]] = []

    def after(self, ms: int, action: Callable[..., object], *arguments: object) -> None:
        due_ms = self._store.now_ms + ms
        call: Callable[[], object] = partial(action, *arguments)
        heappush(self._actions, (due_ms, next(self._numbers), call))

    def run_next(self, before_ms: int) -> bool:
        """Run the next action if it is due before this time, and return whether it was."""
        if not self._actions or self._actions[0][0] >= before_ms:
            return False
        self._store.now_ms, _, action = heappop(self._actions)
        action()
        return True
