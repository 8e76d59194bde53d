"""Count the copies that the parked messages of a topic still owe, and compute why each subscriber takes none."""

from collections import defaultdict
from collections.abc import Iterable
from typing import Final, NamedTuple

from raftq.wire.subscriptions import MAX_OWED
from raftq_cluster.apis.subscriptions import are_apart
from raftq_cluster.backends.api import BackendError
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.permissions import READ
from raftq_cluster.core.queries import Tasks
from raftq_cluster.core.request_header import AS_NEW_WORK
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.topics.delivery import CLAIMANT, Message, is_parked
from raftq_cluster.service.topics.stored import Subscription
from raftq_cluster.service.topics.subscribers import Subscribers

_MAX_MISSING: Final = 10  # of the queues without a subscription that are reported for one topic
_MAX_READ_BYTES: Final = 16_384  # a larger header may be on disk, and is not read


class Owed(NamedTuple):
    """How many messages wait for a queue. ``reason`` is "" if it could take a copy now, or has not subscribed."""

    messages: int
    reason: str = ""
    is_subscribed: bool = True


async def owed_copies(
    client: ServiceApi, topic: str, subscriptions: Iterable[Subscription]
) -> dict[str, Owed]:
    """Return what is owed to each queue, even if the client may not read the topic. That must be in this shard."""
    subscribers = Subscribers(subscriptions, client.copy_checks, client.now_ms())
    query = Tasks(topic, "", (), MAX_OWED, False, "retrying", max_value_bytes=_MAX_READ_BYTES)
    rows = (await client.with_permissions(READ, topic).read(query, stale=True)).value
    waiting = defaultdict[str, list[TaskRow]](list)
    for row in filter(is_parked, rows):
        for queue in Message(row, subscribers).owed:
            waiting[queue].append(row)
    # A publisher has chosen these names, so look nothing up about them.
    missing = sorted(waiting.keys() - subscribers.by_queue.keys())[:_MAX_MISSING]
    found = {queue: Owed(len(waiting[queue]), is_subscribed=False) for queue in missing}
    for queue in filter(waiting.get, subscribers.by_queue):
        reason = subscribers.barred.get(queue) or await _refusal(client, waiting[queue][0], queue)
        found[queue] = Owed(len(waiting[queue]), reason)
    return found


async def _refusal(client: ServiceApi, row: TaskRow, queue: str) -> str:
    """Return why a queue would refuse a copy. A client that may not read that queue gets only the code."""
    if are_apart(client, row.queue, queue):
        return "it is in another shard than the topic"
    copy = op.Insert(queue, client.new_id(), value=bytes(len(row.value)), group=row.group)
    try:
        refused = await client.copy_checks.refusal(op.Modify(AS_NEW_WORK, CLAIMANT, [copy]))
    except BackendError:
        return ""
    if refused is None:
        return ""
    return refused.detail if await client.allows(READ, queue) else refused.code
