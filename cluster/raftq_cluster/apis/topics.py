"""The verb ``topics``: each topic's subscribers, its backlog, and the messages that found no subscriber."""

from collections import Counter, defaultdict
from functools import partial
from typing import Final

from raftq.wire import subscriptions as api
from raftq.wire.history import SearchReply, SearchRequest
from raftq.wire.jobs import is_under
from raftq_cluster.apis.kinds import AsyncVerb, Call, Result, Verb
from raftq_cluster.apis.reading import cut
from raftq_cluster.apis.shard_rules import LOCAL
from raftq_cluster.apis.subscriptions import readable_names, readable_subscriptions
from raftq_cluster.core.permissions import READ
from raftq_cluster.core.queries import Queues, Tasks, TopicNames
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.checks import paths
from raftq_cluster.service.consumer import LEASE_MS
from raftq_cluster.service.topics.delivery import owed_by, refusal_in
from raftq_cluster.service.topics.stored import Subscription

# The header of a larger message may be on disk, and is not read. Its error still names one subscriber.
_MAX_READ_BYTES: Final = 16_384


async def _topics(call: Call, service: ServiceApi, request: api.TopicsRequest) -> Result:
    path = paths.name_of(request.path)
    index, subscriptions = await readable_subscriptions(service)
    by_topic = defaultdict[str, list[Subscription]](list)
    for subscription in subscriptions:
        by_topic[subscription.topic].append(subscription)
    selected = [
        name
        for name in sorted({*by_topic, *(await service.read(TopicNames())).value})
        if not path
        or any(is_under(queue, path) for queue in (name, *[s.queue for s in by_topic[name]]))
    ]
    names, more = cut(selected, request.limit)
    readable = await readable_names(service, names)
    topics = []
    for name in names:
        topic = api.TopicStatus(name=name, subscribers=[*map(_subscriber_of, by_topic[name])])
        if name in readable:
            # With these permissions, a policy agent is asked only once.
            reader = service.with_permissions(READ, name)
            await _add_backlog(reader, topic)
            await _add_unrouted(call, reader, topic)
        topics.append(topic)
    return index, api.TopicsReply(topics=topics, more=more)


def _subscriber_of(subscription: Subscription) -> api.Subscriber:
    return api.Subscriber(
        queue=subscription.queue,
        in_code=subscription.in_code,
        set_by=subscription.set_by,
        since=subscription.since,
        held_until=subscription.held_until,
    )


async def _add_backlog(service: ServiceApi, topic: api.TopicStatus) -> None:
    # The list of subscriptions was read from the leader just before, so this node's state is recent.
    is_stale = service.shards is None
    found = (await service.read(Queues((), (topic.name,), 1), stale=is_stale)).value
    topic.backlog = topic.delayed = 0
    for queue in found:
        topic.backlog = queue.ready + queue.claimed + queue.retrying
        topic.delayed = queue.delayed - queue.retrying
        if queue.retrying:
            await _add_owed(service, topic)


async def _add_owed(service: ServiceApi, topic: api.TopicStatus) -> None:
    query = Tasks(
        topic.name, "", (), api.MAX_OWED, False, "retrying", max_value_bytes=_MAX_READ_BYTES
    )
    owed = Counter[str]()
    errors = {}
    for row in (await service.read(query)).value:
        queue, errors[queue] = refusal_in(row.err)
        owed.update(set(owed_by(row) or [queue]))
    for subscriber in topic.subscribers:
        subscriber.owed = owed[subscriber.queue]
        subscriber.error = errors.get(subscriber.queue, "")


async def _add_unrouted(call: Call, service: ServiceApi, topic: api.TopicStatus) -> None:
    """Count the messages that found no subscriber. All are older than any subscription, so skip the later records."""
    until = min([subscriber.since + LEASE_MS for subscriber in topic.subscribers], default=0)
    search = SearchRequest(
        queue=topic.name, text=api.NO_SUBSCRIBER, until=until, limit=api.MAX_UNROUTED
    )
    found: SearchReply
    _, found = await call(service, "search_history", search)
    topic.unrouted = len(found.records)
    topic.more_unrouted = bool(found.records and found.next)


def topic_verbs(call: Call) -> tuple[Verb, ...]:
    """Return the rows of the table of verbs."""
    return (AsyncVerb("topics", partial(_topics, call), LOCAL),)
