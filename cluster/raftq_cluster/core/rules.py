"""The versions of the state machine's rules.

Nodes with different releases of raftq can run in one cluster, and must get the same result from the same log. So a
changed rule, a new operation or a new field takes effect only from a certain log entry on. ``State.rules`` is the
version that is in force:

    if state.rules >= 2:  # the new rule
        ...

The same number is the log format (``codec.formats``). An operator raises it with ``raftq cluster upgrade``.

Never change the rules of a version that has been released, because nodes would get different states from the same log.
Raise ``NEWEST`` instead, or add to it if no release has it yet. Then describe the change in ``CHANGES``.
"""

from collections.abc import Mapping
from typing import Final

FIRST: Final = 1
NEWEST: Final = 3

CHANGES: Final[Mapping[int, tuple[str, ...]]] = {
    2: (
        "Every member must prove that it belongs to the cluster, and nodes can be banned.",
        "An id that begins with the name of a queue, such as /shop/send_mail:7, can be inserted only into that queue.",
        "An import accepts a store that has nothing but the idempotency keys of refused requests.",
        "Each token has its own idempotency keys, and a share of the keys and locks that the cluster remembers.",
    ),
    3: (
        "After a time without a leader, leases are extended, so that workers can still renew them.",
        "A change can make a task wait for others. A job needs this to wait for its parts or for an answer.",
        "Answering a job's question, or inserting a job with recorded steps, needs the right 'change'.",
        "A waiting worker gets a new task in the log entry that inserts it, even if another node got the insert.",
        "raftq import has new options: --paused pauses all queues, and --replace first deletes what the store has.",
        "Tasks can expire: the cluster ends those that no worker has begun in time, also jobs with expires=.",
    ),
}
"""What each version adds, worded for operators. ``raftq check`` lists the changes that are not enabled yet."""
