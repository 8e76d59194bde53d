"""The state of a store that has run for months, so that its counters are about to outgrow 31 or 32 bits."""

from typing import Final

from raftq.wire.names import MAX_ATTEMPT
from raftq_cluster.core.field_types import WORKFLOW
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.operations import JSON
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.restore import restore
from raftq_cluster.core.snapshots import snapshot
from raftq_cluster.core.tables import first_versions

OLD_COUNTS: Final = (2**31 - 2, 2**32 - 2)


def old_machine(count: int, now_ms: int) -> Machine:
    """Return a machine in which every counter stands at ``count``, or just below its cap if it has one.

    That includes the log index, and the numbers at which new tasks, docs and queues start. The task "a" is ready in
    "/a", and the workflow "b" in "/b". The workflow's journal, inbox and stream are empty, and end at ``count``.
    """
    slots = tuple((slot, count) for slot in range(first_versions.SLOTS))
    task = TaskRow(
        "a", version=count, queue="/a", at=now_ms, value=b"1", encoding=JSON, claimant="", claims=count,
        attempt=MAX_ATTEMPT - 1, priority=0, err="", created=now_ms, modified=now_ms, serial=count,
    )  # fmt: skip
    workflow = task._replace(id="b", queue="/b", kind=WORKFLOW, serial=0)
    records: list[snapshot.Record] = [
        (snapshot.HEAD, snapshot.VERSION, count, now_ms, count, 0),
        (snapshot.FIRST_VERSIONS, count, slots, slots),
        (snapshot.QUEUE, "/a", count + 1, False),
        (snapshot.READY, count - 1, task.stored()),
        (snapshot.QUEUE, "/b", count + 1, False),
        (snapshot.READY, count, workflow.stored()),
        (snapshot.LOGS, workflow.id, b"", 0, count, count, count, count, None),
    ]
    return restore([[*records, (snapshot.END, len(records))]])
