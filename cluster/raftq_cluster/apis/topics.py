"""The verb ``topics``: the health of each topic's subscribers, its backlog, and the messages that found none."""

from collections import defaultdict
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from raftq.wire import subscriptions as api
from raftq.wire.diagnosis import BottlenecksRequest
from raftq.wire.history import SearchReply, SearchRequest
from raftq.wire.jobs import JobCounts, JobCountsRequest, is_under
from raftq.wire.names import dead_letter_queue
from raftq_cluster.apis.diagnostics.thresholds import LATE_MS, UNSERVED_MS
from raftq_cluster.apis.kinds import AsyncVerb, Call, Result, Verb
from raftq_cluster.apis.owed_copies import owed_copies
from raftq_cluster.apis.reading import cut
from raftq_cluster.apis.shard_rules import Forward
from raftq_cluster.apis.subscriptions import readable_names, readable_subscriptions, shown_setter
from raftq_cluster.core.permissions import READ
from raftq_cluster.core.queries import Queues, TopicNames
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.checks import paths
from raftq_cluster.service.consumer import LEASE_MS
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.topics.stored import Subscription
from raftq_cluster.service.topics.subscribers import why_revoked

_MAX_COUNTED: Final = 333  # functions in one request for counts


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
    unsure = list[api.Subscriber]()  # those for which messages may wait
    for name in names:
        subscribers = [await _subscriber_of(service, stored) for stored in by_topic[name]]
        topic = api.TopicStatus(name=name, subscribers=subscribers)
        # With these permissions, a policy agent is asked only once.
        reader = service.with_permissions(READ, name)
        has_parked = await _add_backlog(reader, topic)
        is_known = not has_parked or await _add_owed(call, service, topic, by_topic[name])
        if name in readable:
            await _add_unrouted(call, reader, topic)
        else:  # the client learns only why its own subscribers take no copy
            own = [replace(subscriber, owed=0) for subscriber in topic.subscribers]
            topic = api.TopicStatus(name=name, subscribers=own)
        topics.append(topic)
        unsure += [] if is_known else topic.subscribers
    await _add_health(call, service, [each for topic in topics for each in topic.subscribers])
    for subscriber in unsure:
        if subscriber.health == "healthy":
            subscriber.health = "unknown"
    return index, api.TopicsReply(topics=topics, more=more)


async def _subscriber_of(service: ServiceApi, subscription: Subscription) -> api.Subscriber:
    return api.Subscriber(
        queue=subscription.queue,
        in_code=subscription.in_code,
        set_by=await shown_setter(service, subscription),
        since=subscription.since,
        held_until=subscription.held_until,
        error=why_revoked(subscription, service.copy_checks),
    )


async def _add_health(call: Call, service: ServiceApi, subscribers: list[api.Subscriber]) -> None:
    queues = {subscriber.queue for subscriber in subscribers}
    readable = await readable_names(service, [*queues, *map(dead_letter_queue, queues)])
    names = sorted(name for name in queues if {name, dead_letter_queue(name)} <= readable)
    by_name = {name: JobCounts(name=name) for name in names}
    codes = dict[str, str]()
    for start in range(0, len(names), _MAX_COUNTED):
        request = JobCountsRequest(exact=names[start : start + _MAX_COUNTED])
        _, reply = await call(service, "job_counts", request)
        by_name.update((counts.name, counts) for counts in reply.functions)
        codes |= await _bottleneck_codes(call, service, reply.functions)
    for subscriber in subscribers:
        if counts := by_name.get(subscriber.queue):
            subscriber.waiting, subscriber.retrying = counts.waiting, counts.retrying
            subscriber.failed = counts.failed
            subscriber.health = _health_of(counts, service.now_ms(), codes.get(counts.name, ""))
        if subscriber.held_until or subscriber.error:
            subscriber.health = "held" if subscriber.held_until else "blocked"


async def _bottleneck_codes(
    call: Call, service: ServiceApi, functions: list[JobCounts]
) -> dict[str, str]:
    """Return why the jobs wait, for each function with a job that has been ready for a while."""
    since_ms = service.now_ms() - UNSERVED_MS
    queues = [each.queue for each in functions if each.queue]
    names = [queue.name for queue in queues if 0 < (queue.oldest_ready_at or 0) < since_ms]
    if names:
        with suppress(Refusal):  # this verb asks all shards, and one may be down
            request = BottlenecksRequest(exact=names, limit=len(names))
            _, reply = await call(service, "bottlenecks", request)
            return {each.name: each.code for each in reply.bottlenecks}
    return {}


def _health_of(counts: JobCounts, now_ms: int, code: str) -> api.Health:
    queue = counts.queue
    if counts.retrying or counts.failed:
        return "failing"
    if code in ("paused", "snoozed") or (queue and (queue.paused or queue.snoozed_until)):
        return "paused"
    claimable_ms = now_ms - ((queue and queue.claimable_since) or now_ms)
    is_late = claimable_ms > (UNSERVED_MS if code == "no_worker" else LATE_MS)
    return "late" if is_late else "healthy"


async def _add_backlog(service: ServiceApi, topic: api.TopicStatus) -> bool:
    """Count a topic's messages, and return whether any is parked."""
    # The list of subscriptions was read from the leader just before, so this node's state is recent.
    is_stale = service.shards is None
    found = (await service.read(Queues((), (topic.name,), 1), stale=is_stale)).value
    topic.backlog = topic.delayed = 0
    for queue in found:
        topic.backlog = queue.ready + queue.claimed + queue.retrying
        topic.delayed = queue.delayed - queue.retrying
    return any(queue.retrying for queue in found)


async def _add_owed(
    call: Call, service: ServiceApi, topic: api.TopicStatus, subscriptions: list[Subscription]
) -> bool:
    """Add what is owed to each subscriber, and return whether that could be found out."""
    if service.shards is not None:  # only the topic's own shard knows why it would refuse a copy
        verb = AsyncVerb("topics", partial(_topics, call), Forward(by_path="path"))
        with suppress(Refusal):  # a node of raftq 0.2 accepts this verb from no other shard
            _, reply = await service.shards.ask(service, verb, api.TopicsRequest(path=topic.name))
            for found in [found for found in reply.topics if found.name == topic.name]:
                topic.subscribers, topic.missing = found.subscribers, found.missing
                return True
        return False
    owed = await owed_copies(service, topic.name, subscriptions)
    topic.missing = [queue for queue in owed if not owed[queue].is_subscribed]
    for subscriber in topic.subscribers:
        if subscriber.queue in owed:
            subscriber.owed, subscriber.error, _ = owed[subscriber.queue]
    return True


async def _add_unrouted(call: Call, service: ServiceApi, topic: api.TopicStatus) -> None:
    """Count the messages that found no subscriber. All are older than any subscription, so skip the later records."""
    until = min([subscriber.since + LEASE_MS for subscriber in topic.subscribers], default=0)
    search = SearchRequest(
        queue=topic.name, text=api.NO_SUBSCRIBER, until=until, limit=api.MAX_UNROUTED
    )
    found: SearchReply
    _, found = await call(service, "search_history", search)
    # The search also finds the text in a message's value, which a publisher chooses.
    logs = [attempt.log for record in found.records for attempt in record.attempts[-1:]]
    topic.unrouted = logs.count(api.NO_SUBSCRIBER)
    topic.more_unrouted = bool(topic.unrouted and found.next)


def topic_verbs(call: Call) -> tuple[Verb, ...]:
    """Return the rows of the table of verbs."""
    # Each request has a limit, and so runs where it arrives. Only ``_add_owed`` forwards this verb.
    return (AsyncVerb("topics", partial(_topics, call), Forward(local_with=("limit",))),)
