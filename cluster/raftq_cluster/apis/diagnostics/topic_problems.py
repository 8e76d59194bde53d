"""Report messages of topics that cannot be delivered, and subscriptions that nobody seems to need any more.

Nodes end no active subscription, because that would lose messages while its workers are merely down.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

from raftq.safe_text.command_line import command_line
from raftq.wire.diagnosis import Problem
from raftq.wire.durations import format_duration
from raftq.wire.names import FUNCTIONS_SUFFIX, is_topic
from raftq_cluster.apis.diagnostics.local_reads import queue_stats, read
from raftq_cluster.apis.diagnostics.task_problems import MAX_FAILURES
from raftq_cluster.apis.diagnostics.thresholds import LATE_MS, MAX_PROBLEMS_PER_KIND, UNSERVED_MS
from raftq_cluster.apis.diagnostics.waiting_reasons import is_on_hold, seen_at
from raftq_cluster.apis.owed_copies import Owed, owed_copies
from raftq_cluster.apis.subscriptions import readable_subscriptions
from raftq_cluster.backends.status import Status
from raftq_cluster.core.field_types import FROM_STUB
from raftq_cluster.core.outcomes import QueueStats
from raftq_cluster.core.queries import Docs, Failures, TopicNames
from raftq_cluster.core.rules import TOPICS
from raftq_cluster.core.tables.functions import function_of
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.topics.old_queues import ADVICE
from raftq_cluster.service.topics.stored import Subscription

_MAX_APPS: Final = 100  # whose function records one check reads
_MAX_FUNCTIONS: Final = 10_000  # of one app


async def topic_problems(
    service: ServiceApi, stuck: Sequence[QueueStats], now_ms: int, only: Collection[str]
) -> tuple[list[Problem], list[tuple[str, str]]]:
    """Return the problems of this shard's topics and subscribers, and the ``(queue, error)`` pairs that they explain.

    ``stuck`` has the queues whose ready tasks have waited for a while.
    """
    status = service.cluster()
    try:
        _, subscriptions = await readable_subscriptions(service, stale=True)
    except Refusal:  # they are in a shard that is down, which another problem reports
        return [], []
    topics = await read(service, TopicNames())
    if not (topics or subscriptions):
        return [], []
    retried = await read(service, Failures((), MAX_FAILURES, retried=True))
    failures = [failure for failure in retried if is_topic(failure.queue)]
    kinds = (
        await _blocked_problems(service, {failure.queue for failure in failures}, subscriptions),
        await _not_enabled_problems(service, status, topics, subscriptions),
        await _unused_problems(service, status, subscriptions, stuck, now_ms),
    )
    selected = (
        [problem for problem in kind if not only or problem.queue in only] for kind in kinds
    )
    problems = [problem for kind in selected for problem in kind[:MAX_PROBLEMS_PER_KIND]]
    return problems, [(failure.queue, failure.error) for failure in failures]


async def _blocked_problems(
    service: ServiceApi, topics: Collection[str], subscriptions: Sequence[Subscription]
) -> list[Problem]:
    problems = []
    for topic in sorted(topics)[:MAX_PROBLEMS_PER_KIND]:
        own = [subscription for subscription in subscriptions if subscription.topic == topic]
        held_until = {subscription.queue: subscription.held_until for subscription in own}
        for queue, owed in (await owed_copies(service, topic, own)).items():
            if owed.reason or not owed.is_subscribed:
                held_ms = held_until.get(queue, 0) - service.now_ms()
                problems.append(_blocked_problem(topic, queue, owed, held_ms))
    return problems


def _blocked_problem(topic: str, queue: str, owed: Owed, held_ms: int) -> Problem:
    unsubscribe = command_line("raftq topics unsubscribe", topic, queue)
    if held_ms > 0:
        left = format_duration(held_ms)
        why = f"Its subscription is held: {owed.reason}. Without one in {left}, it misses them."
        do = f"roll back, or end the subscription now: {unsubscribe}"
    elif owed.is_subscribed:
        why = f"They cannot be copied: {owed.reason}."
        do = f"remove that cause, or: {unsubscribe}"
    else:
        why = "Their publisher's code declares it, but it has not subscribed. They wait for up to 70 minutes."
        do = "start a worker for it"
    return Problem(
        kind="topic_blocked",
        what=f"Messages of {topic} wait for the subscriber {queue}",
        why=f"{why} The other subscribers are not delayed.",
        do=do,
        tasks=owed.messages,
        queue=topic,
    )


async def _not_enabled_problems(
    service: ServiceApi,
    status: Status,
    topics: Sequence[str],
    subscriptions: Sequence[Subscription],
) -> list[Problem]:
    """Before the upgrade, name each queue that the nodes will consume after it."""
    if status.log_format >= TOPICS.log_format:
        return []
    subscribed = {subscription.topic for subscription in subscriptions}
    problems = []
    for queue in await queue_stats(service, *topics):
        what = f"Messages of {queue.name} wait for the upgrade"
        why = "Nodes deliver the messages of topics only in the new log format."
        do = "raftq cluster upgrade"
        if queue.name not in subscribed:
            what = f"{queue.name} has the name of a topic, but no subscriber"
            why = "After 'raftq cluster upgrade', nodes would finish its tasks. So that is refused."
            do = ADVICE
        problems.append(
            Problem(
                kind="topic_blocked", what=what, why=why, do=do, tasks=queue.tasks, queue=queue.name
            )
        )
    return problems


async def _unused_problems(
    service: ServiceApi,
    status: Status,
    subscriptions: Sequence[Subscription],
    stuck: Sequence[QueueStats],
    now_ms: int,
) -> list[Problem]:
    """Report the subscribers that no worker serves, if their function is gone or their copies have waited long."""
    # A node keeps its list of workers only in memory, so give them time to reconnect.
    if status.serving_since_ms is None or now_ms - status.serving_since_ms < UNSERVED_MS:
        return []
    served = {
        name
        for _, worker in service.workers()
        if not worker.ended_at or seen_at(worker) > now_ms - UNSERVED_MS
        for name in worker.queues
    }
    unserved = [
        subscription
        for subscription in subscriptions
        if subscription.queue not in served and not subscription.held_until
    ]
    declared = {
        subscription.queue
        for subscription in unserved
        if subscription.in_code and subscription.since < now_ms - UNSERVED_MS
    }
    removed = await _removed_functions(service, declared, served)
    backlogs = {queue.name: queue for queue in stuck}
    return list(_unused(unserved, removed, backlogs, now_ms))


def _unused(
    unserved: Sequence[Subscription],
    removed: Collection[str],
    backlogs: Mapping[str, QueueStats],
    now_ms: int,
) -> Iterator[Problem]:
    for subscription in unserved:
        queue = backlogs.get(subscription.queue)
        since = (queue and queue.oldest_ready_at) or 0
        if subscription.in_code and subscription.queue in removed:
            what = f"{subscription.queue} subscribes to {subscription.topic}, but no worker declares it any more"
            why = "The workers of its app run without this function, and its copies pile up."
        elif queue and since < now_ms - LATE_MS and not (queue.claimed or is_on_hold(queue)):
            what = f"{subscription.queue} subscribes to {subscription.topic}, but nothing takes its copies"
            why = "They pile up. Once it is full, the messages wait in the topic too."
        else:
            continue
        unsubscribe = command_line(
            "raftq topics unsubscribe", subscription.topic, subscription.queue
        )
        yield Problem(
            kind="subscription_unused",
            what=what,
            why=why,
            do=f"start a worker for it, or: {unsubscribe}",
            since=since,
            tasks=queue.ready if queue else 0,
            queue=subscription.queue,
        )


async def _removed_functions(
    service: ServiceApi, unserved: Collection[str], served: Collection[str]
) -> set[str]:
    """Return the unserved functions whose app has workers in the same pool. Those would serve them if they had them."""
    by_app = defaultdict[str, list[str]](list)
    for queue in sorted(unserved):
        by_app[queue.rpartition("/")[0]].append(queue)
    running = {queue.rpartition("/")[0] for queue in served}
    removed = set[str]()
    for app in [app for app in by_app if app in running][:_MAX_APPS]:
        query = Docs(app + FUNCTIONS_SUFFIX, (), None, "", "", _MAX_FUNCTIONS, omit_values=False)
        with suppress(Refusal):  # the token may not read the records
            docs = await read(service, query)
            records = {f"{app}/{doc.key}": function_of(doc.value) for doc in docs}
            # A stub is in no pool, because another program runs its jobs.
            pools = {
                queue: None if record.source == FROM_STUB else record.pool
                for queue, record in records.items()
            }
            active = {pool for queue, pool in pools.items() if queue in served} - {None}
            removed.update(queue for queue in by_app[app] if pools.get(queue, "") in active)
    return removed
