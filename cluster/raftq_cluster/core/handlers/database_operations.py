"""Operations that only a database adds to the log, if the log is stored there.

``InsertCommitted`` inserts tasks that applications have written directly to the database. ``SkipSerials`` skips integer
ids after the database has lost log entries, so that they are not assigned again. A queue that has assigned no id in the
remaining log is not known to use integer ids, so it still begins at 1.
"""

from typing import Final

from raftq_cluster.core.operations import InsertCommitted, SkipSerials
from raftq_cluster.core.outcomes import Done, Outcome
from raftq_cluster.core.state import State

_DONE: Final = Done()


def insert_committed(state: State, operation: InsertCommitted) -> Outcome:
    """Insert the tasks whose ids are free."""
    for insert in operation[1]:  # InsertCommitted.inserts
        if insert[1] not in state.tasks:  # Insert.id
            state.insert(insert, claimant="")
    return _DONE


def skip_serials(state: State, operation: SkipSerials) -> Outcome:
    """Skip integer ids in each queue that has assigned any."""
    count = operation[1]
    for queue in state.queues.values():
        if queue.next_serial > 1:
            state.save_queue(queue)
            queue.next_serial += count
    state.numbered_queues.skip(count)  # the queues that are empty now
    return _DONE
