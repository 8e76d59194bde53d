"""Yield the records of an export from the state machine, and check that none is missing.

An export has the same records as a snapshot. The file's digest cannot reveal a missing record, because it covers only
the records that were written. So this module counts the exported records, and raises an error at the end if the totals
differ from the sizes of the state's tables. The file then lacks its end marker, and ``raftq import`` refuses it.
"""

from collections import Counter
from collections.abc import Generator, Sequence
from contextlib import closing
from typing import Final, NamedTuple

from raftq_cluster.backends.api import BackendError
from raftq_cluster.backends.state_import import refuse_while_importing
from raftq_cluster.core.handlers.store.prefix_moves import IMPOSSIBLE
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.snapshots.prefix_copy import (
    InseparableError,
    UnsettledError,
    prefix_records,
)
from raftq_cluster.core.snapshots.snapshot import DOC, KEY, LOGS, TASK_KINDS, Record

_BULK_CHANGE: Final = "a bulk change of tasks or queues is in progress"


class _Counts(NamedTuple):
    tasks: int
    logs: int  # the number of tasks that have a journal, an inbox or an output stream
    docs: int
    keys: int  # idempotency keys

    def __str__(self) -> str:
        return f"(tasks={self.tasks}, logs={self.logs}, docs={self.docs}, keys={self.keys})"


def export_records(machine: Machine, prefix: str = "") -> Generator[Sequence[Record], None, None]:
    """Yield the records of the current state, in short lists. Close the generator if you stop early.

    If ``prefix`` is given, yield only the records under that name prefix, to move them to another shard. This shard
    must already refuse clients' writes to the prefix (see ``core/handlers/store/fencing``).

    Raises:
        BackendError: ``unavailable``: the state cannot be exported right now. Also raised at the end of the export if
            records are missing.
        BackendError: ``change_refused``: a task ties ``prefix`` to another prefix, so both must stay in the same shard.
            For example, the task waits for a task of the other prefix.
    """
    refuse_while_importing(machine)
    # The state machine spreads two kinds of work over several log entries: unblocking dependents, and applying new
    # settings. An export cannot represent such unfinished work, so refuse the export until that work is done.
    is_unblocking_dependents = bool(machine.links.ended)
    is_applying_settings = bool(machine.pending_patterns)  # some queues still have old settings
    if is_unblocking_dependents or is_applying_settings:
        raise BackendError("unavailable", _BULK_CHANGE)
    if prefix:
        try:
            yield from prefix_records(machine, prefix)
        except InseparableError as error:
            raise BackendError(IMPOSSIBLE, str(error)) from None
        except UnsettledError:
            raise BackendError("unavailable", _BULK_CHANGE) from None
        return
    if moving := machine.prefixes.moving:
        raise BackendError("unavailable", f"the prefix {moving[0]} is moving to another shard")
    expected = _Counts(
        len(machine.tasks), len(machine.logs), machine.docs.doc_count(), len(machine.keys)
    )
    counts = Counter[int]()  # by the kind of the record
    # One record at a time, because a single value can have megabytes, and the caller may want to pause after it.
    with closing(machine.snapshot(chunk_records=1)) as snapshot:
        for records in snapshot:
            counts.update([record[0] for record in records])
            yield records
    tasks = sum([counts[kind] for kind in TASK_KINDS])
    exported = _Counts(tasks, counts[LOGS], counts[DOC], counts[KEY])
    if exported != expected:
        raise BackendError("unavailable", f"the export is incomplete: {exported} of {expected}")
