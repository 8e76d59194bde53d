"""Check that an export is complete: count its records, and compare them with the counts of the store.

The digest in an export file covers only the records in the file, so it cannot show that one is missing. An incomplete
export gets no end record, and ``raftq import`` refuses it.
"""

from collections import Counter
from collections.abc import Generator, Sequence
from contextlib import closing
from typing import Final

from raftq_cluster.backends.api import BackendError
from raftq_cluster.backends.state_import import refuse_while_importing
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.snapshots.snapshot import DOC, KEY, READY, UNSORTED, WAITING, Record

_COUNTS: Final = "(tasks={}, docs={}, keys={})"


def checked_records(machine: Machine) -> Generator[Sequence[Record], None, None]:
    """Yield the records of the current state in batches. Close the generator if you do not exhaust it.

    Raises:
        BackendError: ``unavailable``: the state cannot be exported right now, or (after the last batch) records are
            missing.
    """
    refuse_while_importing(machine)
    # A bulk change of tasks or queue settings is still being applied over several entries. An export cannot describe
    # that intermediate state to other kinds of backends.
    if machine.links.ended or machine.outdated:
        raise BackendError("unavailable", "a bulk change of tasks or queues is in progress")
    expected = _COUNTS.format(len(machine.tasks), machine.docs.doc_count(), len(machine.keys))
    counts = Counter[int]()  # by the kind of the record
    with closing(machine.snapshot(chunk_records=1)) as snapshot:
        for chunk in snapshot:
            # Export unsorted tasks as ready, because the importing store puts every task into its queue's order.
            records = [(READY, *row[1:]) if row[0] == UNSORTED else row for row in chunk]
            counts.update([record[0] for record in records])
            yield records
    exported = _COUNTS.format(counts[READY] + counts[WAITING], counts[DOC], counts[KEY])
    if exported != expected:
        raise BackendError("unavailable", f"the export is incomplete: {exported} of {expected}")
