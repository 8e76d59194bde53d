"""The verbs of ``client.subscriptions``.

Only an operator may use the docs of subscriptions (``service/checks/node_docs``). So each verb checks the client's
permissions on the topic and the queue, and then reads and writes with permissions of its own.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from msgspec import Raw, json
from msgspec.structs import replace

from raftq.wire import documents as wire
from raftq.wire import subscriptions as api
from raftq.wire.jobs import is_under
from raftq_cluster.apis.kinds import AsyncVerb, Result, Verb
from raftq_cluster.apis.shard_rules import LOCAL
from raftq_cluster.core import operations as op
from raftq_cluster.core.features import upgrade_note
from raftq_cluster.core.handlers.guards.authorization import forbidden
from raftq_cluster.core.outcomes import DocRow, Modified, Refused
from raftq_cluster.core.permissions import CHANGE, DELETE, EVERYWHERE, INSERT, READ
from raftq_cluster.core.queries import Namespaces, Tasks
from raftq_cluster.core.rules import HELD_SUBSCRIPTIONS
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.checks import paths
from raftq_cluster.service.checks.node_docs import NODE_DOCS
from raftq_cluster.service.consumer import BATCH_SIZE
from raftq_cluster.service.protocol.requests import modify_of
from raftq_cluster.service.protocol.responses import checked
from raftq_cluster.service.refusals import Refusal, over_limit, refusal_of
from raftq_cluster.service.topics.delivery import CLAIMANT
from raftq_cluster.service.topics.stored import (
    HOLD_MS,
    NAMESPACE,
    Subscription,
    check_subscription,
    docs_query,
    id_of,
    subscriptions_in,
    valid_docs,
)

_MAX_TRIES: Final = 20  # of a write that conflicts with others for the same topic


async def _subscribe(client: ServiceApi, request: api.SubscribeRequest) -> Result:
    topic, queue = request.topic, request.queue
    check_subscription(topic, queue)
    for permission, name in ((READ, topic), (INSERT, queue), (CHANGE, queue)):
        if not await client.allows(permission, name):
            raise refusal_of(forbidden(permission, name))
    probes: list[op.Operation] = [
        op.Claim(None, "", (queue_name,), 1, 1, False) for queue_name in (topic, queue)
    ]
    if client.shards and len(client.shards.split(probes, [topic, queue])) > 1:
        raise Refusal("invalid", f"{topic} and {queue} are in different shards", field="queue")
    set_by = client.tenant.removeprefix(op.UNLIMITED)
    wanted = Subscription(topic=topic, queue=queue, in_code=request.in_code, set_by=set_by)
    if request.held:
        if not _can_hold(client):
            raise Refusal("invalid", f"held is {upgrade_note([HELD_SUBSCRIPTIONS])}", field="held")
        wanted = replace(wanted, held_until=client.now_ms() + HOLD_MS)
    return await _update(client, topic, queue, partial(_subscribed, wanted))


def _subscribed(wanted: Subscription, old: Subscription | None) -> Subscription:
    if old is None:
        return wanted
    if (
        wanted.held_until
    ):  # repeating this must not extend a hold, which bounds the waiting messages
        return old
    # An explicit subscription takes over from one in code, so that no deploy removes it. The reverse never happens.
    takes_over = old.held_until or (old.in_code and not wanted.in_code)
    return wanted if takes_over else old


async def _unsubscribe(client: ServiceApi, request: api.UnsubscribeRequest) -> Result:
    topic, queue = request.topic, request.queue
    check_subscription(topic, queue)
    if not (await client.allows(CHANGE, queue) or await client.allows(DELETE, topic)):
        raise refusal_of(forbidden(CHANGE, queue))
    holds = _can_hold(client) and not request.drop_messages

    def unsubscribed(old: Subscription | None) -> Subscription | None:
        if old is None or not (holds and old.in_code):
            return None
        return replace(old, held_until=old.held_until or client.now_ms() + HOLD_MS)

    return await _update(client, topic, queue, unsubscribed)


def _can_hold(client: ServiceApi) -> bool:
    """An older node would take a held subscription for an active one."""
    return client.status().log_format >= HELD_SUBSCRIPTIONS.log_format


async def _update(
    client: ServiceApi,
    topic: str,
    queue: str,
    change: Callable[[Subscription | None], Subscription | None],
) -> Result:
    """Replace a subscription by the result of ``change``. None stands for no subscription."""
    node = client.with_permissions(NODE_DOCS, EVERYWHERE)
    id_ = id_of(topic, queue)
    for _ in range(_MAX_TRIES):
        found = await node.read(docs_query(topic))
        doc = next((doc for doc in found.value if doc.id == id_), None)
        old = next(iter(subscriptions_in([doc] if doc else [], client.now_ms())), None)
        if (new := change(old)) == old:
            return found.index, api.SubscriptionReply(changed=False)
        if doc is None:
            await _check_limits(node, len(found.value))
        index, (outcome,) = await node.run([modify_of(client, _write_of(doc, new))])
        if not (isinstance(outcome, Refused) and outcome.code == "dependency"):
            break
    checked(outcome, index, Modified)
    if old and old.held_until:
        await _retry_messages(client.with_permissions(READ | CHANGE, topic), topic)
    return index, api.SubscriptionReply(changed=True)


async def _retry_messages(node: ServiceApi, topic: str) -> None:
    """End the backoff of a topic's waiting messages."""
    rows = (await node.read(Tasks(topic, "", (), 2**31, True, "retrying"))).value
    for start in range(0, len(rows), BATCH_SIZE):
        page = rows[start : start + BATCH_SIZE]
        changes = [op.Change(row.id, row.version, None, op.DELAY) for row in page]
        await node.run([op.Modify(None, CLAIMANT, (), [change]) for change in changes])


def _write_of(doc: DocRow | None, new: Subscription | None) -> wire.ModifyRequest:
    """Return the request that inserts, changes or deletes a subscription's doc."""
    value = Raw(json.encode(new))
    if doc is None:
        assert new is not None
        id_ = id_of(new.topic, new.queue)
        insert = wire.DocInsert(
            namespace=NAMESPACE, key=new.topic, secondary_key=new.queue, id=id_, value=value
        )
        return wire.ModifyRequest(doc_inserts=[insert])
    if new is None:
        target = wire.DocTarget(namespace=NAMESPACE, id=doc.id, version=doc.version)
        return wire.ModifyRequest(doc_deletes=[target])
    change = wire.DocChange(namespace=NAMESPACE, id=doc.id, version=doc.version, value=value)
    return wire.ModifyRequest(doc_changes=[change])


async def _check_limits(node: ServiceApi, subscribers: int) -> None:
    if subscribers >= api.MAX_SUBSCRIBERS:
        what = f"the topic has {subscribers} subscribers"
        raise over_limit("too_large", what, "max_subscribers", api.MAX_SUBSCRIBERS, "topic")
    for row in (await node.read(Namespaces((), (NAMESPACE,), 1))).value:
        if row.docs >= api.MAX_SUBSCRIPTIONS:
            what = f"the cluster has {row.docs} subscriptions"
            raise over_limit("too_large", what, "max_subscriptions", api.MAX_SUBSCRIPTIONS, "topic")


async def _subscriptions(client: ServiceApi, request: api.SubscriptionsRequest) -> Result:
    index, found = await readable_subscriptions(client, paths.name_of(request.path))
    # Leave out the held ones, because a worker subscribes only if it does not find its subscription here.
    active = [
        api.Subscription(
            topic=stored.topic,
            queue=stored.queue,
            in_code=stored.in_code,
            set_by=stored.set_by,
            since=stored.since,
        )
        for stored in found
        if not stored.held_until
    ]
    return index, api.SubscriptionsReply(subscriptions=active)


async def readable_subscriptions(
    client: ServiceApi, path: str = "", *, stale: bool = False
) -> tuple[int, list[Subscription]]:
    """Return the log index, and the subscriptions whose topic or queue the client may read.

    With a ``path``, one of the two must also be at or below it.
    """
    node = client.with_permissions(NODE_DOCS, EVERYWHERE).routed()
    answer = await node.read(docs_query(None), stale=stale)
    docs = valid_docs(
        doc
        for doc in answer.value
        if not path or is_under(doc.key, path) or is_under(doc.secondary_key, path)
    )
    names = await readable_names(
        client, (key for doc in docs for key in (doc.key, doc.secondary_key))
    )
    visible = [doc for doc in docs if doc.key in names or doc.secondary_key in names]
    return answer.index, subscriptions_in(visible, client.now_ms())


async def readable_names(client: ServiceApi, names: Iterable[str]) -> set[str]:
    """Return the queues among ``names`` that the client may read."""
    return {name for name in set(names) if await client.allows(READ, name)}


VERBS: Final[tuple[Verb, ...]] = (
    AsyncVerb("subscribe", _subscribe, LOCAL),
    AsyncVerb("unsubscribe", _unsubscribe, LOCAL),
    AsyncVerb("subscriptions", _subscriptions, LOCAL),
)
