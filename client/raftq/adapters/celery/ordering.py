"""The order in which messages are consumed: by default that of RabbitMQ, and with Redis's options that of Redis. Pure.

kombu's Redis transport has a list for each queue and each of ``priority_steps``. It serves the lowest step first, in
whichever queue, and ``queue_order_strategy`` decides among the queues. A claim cannot compare the priorities of several
queues, so each such list becomes a raftq queue, and has a rank.
"""

from bisect import bisect
from collections.abc import Mapping
from typing import Any, Final, TypeAlias

from raftq.errors import MisuseError

Rank: TypeAlias = tuple[int | str, ...]

OPTIONS: Final = ("priority_steps", "queue_order_strategy", "sep")  # raftq needs no separator
_DEFAULT_STEPS: Final = (0, 3, 6, 9)  # of kombu
_MAX_PRIORITY: Final = 9  # likewise
_STRATEGIES: Final = ("round_robin", "priority", "sorted")


class Ordering:
    """The order that a connection's transport options ask for.

    Raises:
        MisuseError: raftq cannot follow these options.
    """

    def __init__(self, options: Mapping[str, Any]) -> None:
        steps, strategy = options.get("priority_steps"), options.get("queue_order_strategy")
        self.is_redis = steps is not None or strategy is not None
        self._strategy = strategy or "round_robin"
        self._steps = list(_DEFAULT_STEPS if steps is None else steps) if self.is_redis else [0]
        if self._strategy not in _STRATEGIES:
            raise MisuseError(
                f"queue_order_strategy is {strategy!r}; raftq supports {', '.join(_STRATEGIES)}"
            )
        are_numbers = all(isinstance(step, int) for step in self._steps)
        if not (self._steps and are_numbers and self._steps == sorted(self._steps)):
            raise MisuseError(
                f"priority_steps is {steps!r}, but must list integers in rising order"
            )

    def queue_for(self, queue: str, priority: int) -> str:
        """Return the raftq queue for a message of this priority, given the one for the priority 0."""
        step = self._steps[bisect(self._steps, min(priority, _MAX_PRIORITY)) - 1]
        return _queue_of_step(queue, step)

    def ranks(self, queue: str, position: int) -> dict[str, Rank]:
        """Return all raftq queues that ``queue_for`` chooses from, the first to serve first.

        ``position`` rises with each queue from which a channel starts to consume.
        """
        by_strategy: dict[str, Rank] = {"priority": (position,), "sorted": (queue,)}
        among_queues = by_strategy.get(self._strategy, ())
        return {_queue_of_step(queue, step): (step, *among_queues) for step in (0, *self._steps)}


def _queue_of_step(queue: str, step: int) -> str:
    return f"{queue}/priority-{step}" if step else queue
