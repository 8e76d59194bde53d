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
from raftq.wire.names import prefix_of
from raftq_cluster.apis.kinds import AsyncVerb, Result, Verb
from raftq_cluster.apis.shard_rules import LOCAL
from raftq_cluster.core import operations as op
from raftq_cluster.core.features import upgrade_note
from raftq_cluster.core.handlers.guards.authorization import forbidden
from raftq_cluster.core.handlers.guards.ceilings import SHARE_RATIO
from raftq_cluster.core.outcomes import DocRow, Modified, Refused
from raftq_cluster.core.permissions import CHANGE, DELETE, EVERYWHERE, INSERT, READ
from raftq_cluster.core.queries import Namespaces
from raftq_cluster.core.request_header import RESERVE_DIVISOR
from raftq_cluster.core.rules import HELD_SUBSCRIPTIONS
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.checks import paths
from raftq_cluster.service.checks.node_docs import NODE_DOCS
from raftq_cluster.service.protocol.requests import modify_of
from raftq_cluster.service.protocol.responses import checked
from raftq_cluster.service.quotas.tenants import NO_TOKEN
from raftq_cluster.service.refusals import Refusal, over_limit, refusal_of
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
from raftq_cluster.service.topics.subscribers import why_barred

_MAX_TRIES: Final = 20  # of a write that conflicts with others for the same topic


async def _subscribe(client: ServiceApi, request: api.SubscribeRequest) -> Result:
    topic, queue = request.topic, request.queue
    check_subscription(topic, queue)
    for permission, name in ((READ, topic), (INSERT, queue), (CHANGE, queue)):
        if not await client.allows(permission, name):
            raise refusal_of(forbidden(permission, name))
    if are_apart(client, topic, queue):
        raise Refusal("invalid", f"{topic} and {queue} are in different shards", field="queue")
    set_by = client.tenant.removeprefix(op.UNLIMITED)
    wanted = Subscription(topic=topic, queue=queue, in_code=request.in_code, set_by=set_by)
    if request.held:
        if not _can_hold(client):
            raise Refusal("invalid", f"held is {upgrade_note([HELD_SUBSCRIPTIONS])}", field="held")
        wanted = replace(wanted, held_until=client.now_ms() + HOLD_MS)
    return await _update(client, topic, queue, partial(_subscribed, wanted))


def are_apart(client: ServiceApi, topic: str, queue: str) -> bool:
    """Return whether a topic and a queue are in different shards."""
    shards = client.routed().shards
    probes: list[op.Operation] = [
        op.Claim(None, "", (name,), 1, 1, False) for name in (topic, queue)
    ]
    return shards is not None and len(shards.split(probes, [topic, queue])) > 1


def _subscribed(wanted: Subscription, old: Subscription | None) -> Subscription:
    if old is None:
        return wanted
    # A repeated request must not extend a hold, which bounds the waiting messages.
    if wanted.held_until:
        return old
    if old.held_until:
        return wanted
    # An explicit subscription takes over from one in code, so that no deploy removes it. The reverse never happens.
    return replace(old, in_code=old.in_code and wanted.in_code, set_by=wanted.set_by)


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
            await _check_limits(node, queue, len(found.value))
        index, (outcome,) = await node.run([modify_of(client, _write_of(doc, new))])
        if not (isinstance(outcome, Refused) and outcome.code == "dependency"):
            break
    checked(outcome, index, Modified)
    return index, api.SubscriptionReply(changed=True)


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


async def _check_limits(node: ServiceApi, queue: str, subscribers: int) -> None:
    if subscribers >= api.MAX_SUBSCRIBERS:
        what = f"the topic has {subscribers} subscribers"
        raise over_limit("too_large", what, "max_subscribers", api.MAX_SUBSCRIBERS, "topic")
    limit = api.MAX_SUBSCRIPTIONS
    total = sum(row.docs for row in (await node.read(Namespaces((), (NAMESPACE,), 1))).value)
    if total >= limit:
        what = f"the cluster has {total} subscriptions"
        raise over_limit("too_large", what, "max_subscriptions", limit, "topic")
    # As with storage, the subscribers of one prefix get a share of what the others and the operators' reserve leave.
    share = SHARE_RATIO * (limit - limit // RESERVE_DIVISOR - total - 1)
    if total < share or node.tenant == NO_TOKEN or node.tenant.startswith(op.UNLIMITED):
        return
    if share <= 0:
        what = f"the cluster has {total} subscriptions, and the rest is for operators"
        raise over_limit("too_large", what, "max_subscriptions", limit, "topic")
    prefix = prefix_of(queue)
    docs = (await node.read(docs_query(None, omit_values=True))).value
    if sum(prefix_of(doc.secondary_key) == prefix for doc in docs) >= share:
        what = f"the prefix /{prefix} has used its share of the subscriptions"
        raise over_limit("too_large", what, "max_subscriptions", limit, "queue")


async def _subscriptions(client: ServiceApi, request: api.SubscriptionsRequest) -> Result:
    index, found = await readable_subscriptions(client, paths.name_of(request.path))
    # Leave out those that are held or whose token is revoked, because a worker subscribes only if it does not find its
    # subscription here.
    active = [
        api.Subscription(
            topic=stored.topic,
            queue=stored.queue,
            in_code=stored.in_code,
            set_by=await shown_setter(client, stored),
            since=stored.since,
        )
        for stored in found
        if not why_barred(stored, client.copy_checks)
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


async def shown_setter(client: ServiceApi, subscription: Subscription) -> str:
    """Return the name of the subscription's token, or "" for a client that is only another reader of the topic."""
    may_see = await client.allows(READ, subscription.queue) or await client.allows(
        DELETE, subscription.topic
    )
    return subscription.set_by if may_see else ""


async def readable_names(client: ServiceApi, names: Iterable[str]) -> set[str]:
    """Return the queues among ``names`` that the client may read."""
    return {name for name in set(names) if await client.allows(READ, name)}


VERBS: Final[tuple[Verb, ...]] = (
    AsyncVerb("subscribe", _subscribe, LOCAL),
    AsyncVerb("unsubscribe", _unsubscribe, LOCAL),
    AsyncVerb("subscriptions", _subscriptions, LOCAL),
)
