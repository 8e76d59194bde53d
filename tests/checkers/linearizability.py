"""Check whether a concurrent history is linearizable with respect to a sequential model.

This is Wing and Gong's search with Lowe's memoization: each pair of a set of linearized calls and a model state is
visited once. A call with an unknown outcome has no end time, and may be omitted.

Sources: Wing and Gong, "Testing and Verifying Concurrent Objects" (1993); Lowe, "Testing for Linearizability" (2017).
"""

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, Final

FOREVER_NS: Final = 1 << 62
MAX_NODES: Final = 200_000  # the search gives up after visiting this many states

Step = tuple[int, int, Any]
"""A call: (start time, end time or FOREVER_NS if its outcome is unknown, the operation with its result)."""

Model = Callable[[Any, Any], Iterable[Hashable]]
"""A function from (state, operation) to the possible next states. It returns none if the operation is illegal."""


def is_linearizable(steps: Sequence[Step], start: Hashable, model: Model) -> bool | None:
    """Return whether the history is linearizable, or None if the search exceeds ``MAX_NODES``."""
    ordered = sorted(steps, key=lambda step: step[0])
    required = sum(1 << position for position, step in enumerate(ordered) if step[1] < FOREVER_NS)
    seen: set[tuple[int, Hashable]] = set()
    stack: list[tuple[int, Hashable]] = [(0, start)]
    while stack:
        linearized, state = stack.pop()
        if linearized & required == required:
            return True
        if (linearized, state) in seen:
            continue
        seen.add((linearized, state))
        if len(seen) > MAX_NODES:
            return None
        for position in _candidates(ordered, linearized):
            stack += [
                (linearized | 1 << position, after) for after in model(state, ordered[position][2])
            ]
    return False


def _candidates(ordered: Sequence[Step], linearized: int) -> list[int]:
    """Return the positions of the calls that can be linearized next.

    A call qualifies if no other remaining call ended before it began. ``linearized`` is a bit set of positions.
    """
    first_end = min(
        (step[1] for position, step in enumerate(ordered) if not linearized >> position & 1),
        default=FOREVER_NS,
    )
    return [
        position
        for position, step in enumerate(ordered)
        if not linearized >> position & 1 and step[0] <= first_end
    ]


def register(state: Any, step: Any) -> Iterable[Hashable]:
    """Model a task as a compare-and-set register. The state is (version, value), or None before the task exists.

    A task with a reused id starts at a version above 0, so the model's version is None until a read reveals it.
    """
    if step[0] == "read":
        is_first = state is not None and step[1] is not None and state == (None, step[1][1])
        return [step[1]] if is_first or state == step[1] else []
    if step[0] == "create":
        _, value, is_done = step
        after = (None, value)
        may_succeed = state is None
        may_fail = state is not None
    else:
        _, version, value, is_done = step
        after = (version + 1, value)
        may_succeed = state is not None and state[0] in {None, version}
        may_fail = state is None or state[0] != version
    if is_done is False:
        return [state] if may_fail else []
    return [after] if may_succeed else []


def small_queue(state: Any, step: Any) -> Iterable[Hashable]:
    """Model an unordered queue whose leases never expire. The state is the set of ids that can be claimed."""
    kind, id_ = step
    if kind == "insert":
        return [state | {id_}]
    if id_ is None:  # the claim's outcome is unknown, so it may have taken any task
        return [state - {taken} for taken in sorted(state)]
    if not id_:
        return [] if state else [state]
    return [state - {id_}] if id_ in state else []
