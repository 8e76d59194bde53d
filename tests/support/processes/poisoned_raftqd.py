"""Inject bugs that make the state machine raise an exception.

Run as a program, this module starts ``raftqd`` with the bug of ``raise_on_poison_tasks``.
"""

from collections.abc import Callable
from typing import Any

import pytest

from raftq_cluster.__main__ import main
from raftq_cluster.core import operations as op
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.state import State


def raise_on_poison_tasks(
    patch: pytest.MonkeyPatch, where: Callable[[State], bool] = lambda _state: True
) -> None:
    """Make the state machine raise after it inserts a task into ``/poison``, which leaves an entry half applied.

    ``where`` selects the affected nodes by their state.
    """

    def with_bug(handler: Any) -> Any:
        def run(state: State, operation: Any) -> Any:
            outcome = handler(state, operation)
            inserts = op.inserts_and_changes(operation)[0]
            if any(insert.queue == "/poison" for insert in inserts) and where(state):
                raise ValueError("injected")
            return outcome

        return run

    for kind in (op.MODIFY, op.INSERT_COMMITTED):
        patch.setitem(Machine.handlers, kind, with_bug(Machine.handlers[kind]))


def raise_before_operations(
    patch: pytest.MonkeyPatch, when: Callable[[Machine, int], bool]
) -> None:
    """Raise in every entry for which ``when(machine, now_ms)`` holds, whatever its operations are."""
    apply = Machine.apply_without_hash

    def with_bug(machine: Machine, index: int, now_ms: int, *rest: Any) -> Any:
        if when(machine, max(now_ms, machine.now_ms)):
            raise ValueError("injected")
        return apply(machine, index, now_ms, *rest)

    patch.setattr(Machine, "apply_without_hash", with_bug)


if __name__ == "__main__":
    raise_on_poison_tasks(pytest.MonkeyPatch())
    main()
