"""Whether a history of calls that overlap could have been one after the other.

The search of Wing and Gong, with the memory of Lowe: a set of calls that were placed already and the state that
they led to are looked at once. A call whose outcome is not known has no end and may be left out. Source: Wing and Gong,
"Testing and Verifying Concurrent Objects" (1993); Lowe, "Testing for Linearizability" (2017).
"""

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, Final

FOREVER_NS: Final = 1 << 62
MAX_NODES: Final = 200_000  # of the search; beyond, nothing is known

Step = tuple[int, int, Any]
"""(began, ended or FOREVER_NS, what was asked and answered)."""

Model = Callable[[Any, Any], Iterable[Hashable]]
"""(state, step) -> the states to which that step can lead from there: none if it cannot be."""


def is_linearizable(steps: Sequence[Step], start: Hashable, model: Model) -> bool | None:
    """Search for an order. None: the search was given up."""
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
    """The calls that may come next: those that began before any other unplaced one had ended."""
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
    """One task that is created, read, and changed by version. State: None or (version, value).

    A task of an id that was used before begins above 0: its first version is None until a read has seen it.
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
    """Tasks that are inserted, and claimed permanently. State: the frozen set of those that can be."""
    kind, id_ = step
    if kind == "insert":
        return [state | {id_}]
    if id_ is None:  # it is not known what was claimed
        return [state - {taken} for taken in sorted(state)]
    if not id_:
        return [] if state else [state]
    return [state - {id_}] if id_ in state else []
