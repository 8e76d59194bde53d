"""Find out whether a bulk action can keep its tasks as cancelled.

A cancelled task takes about twice the memory of a small waiting one. The state machine cannot limit that, because its
rules see only logical sizes, and ending a task must never need space. So each page of a bulk action first asks the
task's shard for its room. Concurrent actions can each exceed that by one page.
"""

from typing import Final

from raftq.wire import documents as wire
from raftq_cluster.core.permissions import EVERYWHERE, READ
from raftq_cluster.core.queries import Keeping, KeepingRow
from raftq_cluster.service.api import ServiceApi

NO_ROOM: Final = "the store has no room to keep these tasks for an undo: delete them with force (raftq rm --force)"


async def keeping_in(client: ServiceApi, queue: str) -> KeepingRow:
    """Return what happens to the tasks that are cancelled in a queue. This needs no permission."""
    reader = client.with_permissions(READ, EVERYWHERE)
    return (await reader.read(Keeping(queue))).value[0]


def takes_room(task: wire.Task) -> bool:
    """Return whether a task grows much when it is cancelled. One that was claimed or is blocked is large already."""
    return not (task.claims or task.after)
