"""A machine that takes the general path wherever ``core`` has a fast one, and builds each lazy index at once.

A restored machine has as few indexes as possible, and this one as many. So a rule that depends on the representation
fails at its first use. Real nodes would diverge only after particular operations and a restart. ``core/DESIGN.md``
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
    """Run a claim with each queue named twice, to avoid the fast path for a single queue."""
    claim = op.Claim(*operation)
    return Machine.handlers[op.CLAIM](state, claim._replace(queues=(*claim.queues, *claim.queues)))


def _modify(state: State, operation: Any) -> Outcome:
    """Run a modification with an empty ``More``, which disables the fast paths."""
    modify = op.Modify(*operation)
    # Leave completions alone: they have no fast path, and treat any ``More`` as a follow-up write.
    if not (modify.more or any(map(is_completion, modify.changes))):
        modify = modify._replace(more=op.More())
    return Machine.handlers[op.MODIFY](state, modify)


class GeneralMachine(Machine):
    """A machine without fast paths. It must have the same results and digests as any other machine."""

    handlers: ClassVar = {**Machine.handlers, op.CLAIM: _claim, op.MODIFY: _modify}

    def queue_for(
        self, name: str, made_by_taskq: bool = False, effective: SettingsRow | None = None
    ) -> Queue:
        queue = super().queue_for(name, made_by_taskq, effective)
        queue.use_groups()
        queue.is_sorted = False  # stays False, because only a queue without groups sets this flag
        if queue.deadlines is None:
            queue.deadlines = Deadlines()
            queue.can_expire = True
        return queue

    def _run_segment(self, segment: Sequence[Any], needs_rows: bool) -> list[Outcome]:
        if self.import_progress is not None:
            return super()._run_segment(segment, needs_rows)
        return [self._run_operation(operation) for operation in segment]
