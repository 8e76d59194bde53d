"""Run ``raftqd`` with an injected bug, for tests that check that the bug is detected.

Once the queue ``/odd`` exists, the node acknowledges modifications that delete tasks, but does not apply them.
"""

from raftq_cluster.__main__ import main
from raftq_cluster.core import operations as op
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.outcomes import Modified, Outcome
from raftq_cluster.core.state import State

_modify = Machine.handlers[op.MODIFY]


def _modify_but_not_delete(state: State, operation: op.Modify) -> Outcome:
    if operation.deletes and "/odd" in state.queues:
        return Modified((), ())
    return _modify(state, operation)


if __name__ == "__main__":
    Machine.handlers[op.MODIFY] = _modify_but_not_delete  # inject the bug
    main()
