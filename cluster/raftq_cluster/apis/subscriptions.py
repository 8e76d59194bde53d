"""The verbs of ``client.subscriptions``.

No client's token covers the docs that store subscriptions (``service/topics/stored``). So each verb checks the client's
permissions on the topic and the queue, and then reads and writes with permissions of its own.
"""

from collections.abc import Iterable
from typing import Final

from msgspec import MsgspecError, Raw, json
from msgspec.structs import replace

from raftq.wire import documents as wire
from raftq.wire import subscriptions as api
from raftq.wire.jobs import is_under
from raftq_cluster.apis.kinds import AsyncVerb, Result, Verb
from raftq_cluster.apis.shard_rules import LOCAL
from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers.guards.authorization import forbidden
from raftq_cluster.core.outcomes import DocRow, Modified, Refused
from raftq_cluster.core.permissions import ADMIN, ALL, CHANGE, DELETE, INSERT, READ
from raftq_cluster.core.queries import Namespaces
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.checks import paths
from raftq_cluster.service.protocol.requests import modify_of
from raftq_cluster.service.protocol.responses import checked
from raftq_cluster.service.refusals import Refusal, over_limit, refusal_of
from raftq_cluster.service.topics.stored import (
    NAMESPACE,
    check_subscription,
    docs_query,
    id_of,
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
    wanted = api.Subscription(topic=topic, queue=queue, in_code=request.in_code, set_by=set_by)
    return await _store(client, topic, queue, wanted)


async def _unsubscribe(client: ServiceApi, request: api.UnsubscribeRequest) -> Result:
    topic, queue = request.topic, request.queue
    check_subscription(topic, queue)
    if not (await client.allows(CHANGE, queue) or await client.allows(DELETE, topic)):
        raise refusal_of(forbidden(CHANGE, queue))
    return await _store(client, topic, queue, None)


async def _store(
    client: ServiceApi, topic: str, queue: str, wanted: api.Subscription | None
) -> Result:
    """Write or delete a subscription's doc, unless that is done already."""
    node = client.with_permissions(ALL & ~ADMIN, NAMESPACE)
    id_ = id_of(topic, queue)
    for _ in range(_MAX_TRIES):
        found = await node.read(docs_query(topic))
        old = next((doc for doc in found.value if doc.id == id_), None)
        if old is None and wanted is not None:
            await _check_limits(node, len(found.value))
        if (request := _write_of(id_, old, wanted)) is None:
            return found.index, api.SubscriptionReply(changed=False)
        index, (outcome,) = await node.run([modify_of(client, request)])
        if not (isinstance(outcome, Refused) and outcome.code == "dependency"):
            break
    checked(outcome, index, Modified)
    return index, api.SubscriptionReply(changed=True)


def _write_of(
    id_: str, old: DocRow | None, wanted: api.Subscription | None
) -> wire.ModifyRequest | None:
    """Return the request that turns the doc ``old`` into ``wanted``, or None if there is nothing to do."""
    if wanted is None:
        if old is None:
            return None
        target = wire.DocTarget(namespace=NAMESPACE, id=id_, version=old.version)
        return wire.ModifyRequest(doc_deletes=[target])
    value = Raw(json.encode(wanted))
    if old is None:
        insert = wire.DocInsert(
            namespace=NAMESPACE, key=wanted.topic, secondary_key=wanted.queue, id=id_, value=value
        )
        return wire.ModifyRequest(doc_inserts=[insert])
    # An explicit subscription takes over from one in code, so that no deploy removes it. The reverse never happens.
    if wanted.in_code or not _subscription_of(old).in_code:
        return None
    change = wire.DocChange(namespace=NAMESPACE, id=id_, version=old.version, value=value)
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
    return index, api.SubscriptionsReply(subscriptions=found)


async def readable_subscriptions(
    client: ServiceApi, path: str = "", *, stale: bool = False
) -> tuple[int, list[api.Subscription]]:
    """Return the log index, and the subscriptions whose topic or queue the client may read.

    With a ``path``, one of the two must also be at or below it.
    """
    node = client.with_permissions(READ, NAMESPACE).routed()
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
    return answer.index, [_subscription_of(doc) for doc in visible]


async def readable_names(client: ServiceApi, names: Iterable[str]) -> set[str]:
    """Return the queues among ``names`` that the client may read."""
    return {name for name in set(names) if await client.allows(READ, name)}


def _subscription_of(doc: DocRow) -> api.Subscription:
    """Return what a doc stores. Like the relay, take the topic and the queue from its keys, whatever its value."""
    try:
        stored = json.decode(doc.value, type=api.Subscription)
    except MsgspecError:
        stored = api.Subscription(topic="", queue="")
    return replace(stored, topic=doc.key, queue=doc.secondary_key, since=doc.created)


VERBS: Final[tuple[Verb, ...]] = (
    AsyncVerb("subscribe", _subscribe, LOCAL),
    AsyncVerb("unsubscribe", _unsubscribe, LOCAL),
    AsyncVerb("subscriptions", _subscriptions, LOCAL),
)
