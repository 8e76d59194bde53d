"""A machine that takes the general path wherever ``core`` has a fast one, and builds each lazy index at once.

A restored machine has as few indexes as possible, and this one as many. So a rule that depends on the representation
shows at its first use, without the history and the restart that would make two real nodes differ. ``core/DESIGN.md``
lists the representations.
"""

from collections.abc import Sequence
from typing import Any, ClassVar

from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers.completions import is_completion
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.outcomes import Outcome
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.core.tables.settings import SettingsRow
from raftq_cluster.core.tables.sorted_list import Deadlines


def _claim(state: State, operation: Any) -> Outcome:
    """Name each queue twice, because the fast path is for a single name."""
    claim = op.Claim(*operation)
    return Machine.handlers[op.CLAIM](state, claim._replace(queues=(*claim.queues, *claim.queues)))


def _modify(state: State, operation: Any) -> Outcome:
    """Add an empty ``More``, because the fast paths are for modifications without one."""
    modify = op.Modify(*operation)
    # A completion has no fast path, and would take any ``More`` for a follow-up.
    if not (modify.more or any(map(is_completion, modify.changes))):
        modify = modify._replace(more=op.More())
    return Machine.handlers[op.MODIFY](state, modify)


class GeneralMachine(Machine):
    """Must have the same results and digests as any other machine."""

    handlers: ClassVar = {**Machine.handlers, op.CLAIM: _claim, op.MODIFY: _modify}

    def queue_for(
        self, name: str, made_by_taskq: bool = False, effective: SettingsRow | None = None
    ) -> Queue:
        queue = super().queue_for(name, made_by_taskq, effective)
        queue.use_groups()
        queue.is_sorted = False  # a queue with groups never sets it again
        if queue.deadlines is None:
            queue.deadlines = Deadlines()
            queue.can_expire = True
        return queue

    def _run_segment(self, segment: Sequence[Any], needs_rows: bool) -> list[Outcome]:
        if self.import_progress is not None:
            return super()._run_segment(segment, needs_rows)
        return [self._run_operation(operation) for operation in segment]
