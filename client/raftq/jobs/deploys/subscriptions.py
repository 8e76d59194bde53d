"""Store the subscriptions that ``on=`` declares, and end those that only earlier code has declared.

The nodes *hold* a subscription before they end it, so a rollback gets the messages that were published meanwhile. A
subscription that an operator or a program has made is left alone.
"""

import logging
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Final

from raftq.client.async_client import AsyncClient
from raftq.errors import PermissionDenied, TooLarge
from raftq.jobs.definition import JobDefinition, spec_of
from raftq.jobs.deploys.live_code import LiveCode
from raftq.jobs.deploys.origins import Program
from raftq.jobs.deploys.records import read_records, record_in
from raftq.safe_text.command_line import command_line
from raftq.wire.durations import DAY_MS
from raftq.wire.subscriptions import Subscription

HOLDING_FORMAT: Final = 3  # the log format of the node's feature ``HELD_SUBSCRIPTIONS``
ABANDONED_MS: Final = 7 * DAY_MS  # as long as the nodes keep a schedule that no worker declares

_log: Final = logging.getLogger("raftq.worker")


async def declare_subscriptions(
    client: AsyncClient,
    functions: Collection[JobDefinition],
    maybe_outdated: Collection[str] = (),
    with_rivals: Collection[str] = (),
) -> None:
    """Make the subscriptions of these functions match their code.

    The queues in ``maybe_outdated`` lose no subscription, because newer code that needs it would miss messages. Those
    in ``with_rivals``, whose older code still runs, lose one only if the nodes can hold it.

    Raises:
        PermissionDenied: the token may not subscribe a function.
    """
    wanted = {function.queue: spec_of(function).config.topics for function in functions}
    found = await _list(client, (function.app.path for function in functions))
    stored = {
        (subscription.topic, subscription.queue): subscription
        for subscription in found
        if subscription.queue in wanted
    }
    for queue, topics in wanted.items():
        for topic in topics:
            if (topic, queue) not in stored:
                await client.subscriptions.add(topic, queue, in_code=True)
    for (topic, queue), subscription in stored.items():
        if not subscription.in_code or topic in wanted[queue]:
            continue
        if queue in maybe_outdated:
            _log.warning(
                "%s has a subscription that this code lacks. If no code needs it: %s",
                queue,
                command_line("raftq topics unsubscribe", topic, queue),
            )
        elif queue not in with_rivals or await _can_hold(client):
            await _end(client, subscription)


async def keep_messages(client: AsyncClient, functions: Collection[JobDefinition]) -> None:
    """Have the nodes keep the messages for functions whose code is not current yet.

    If the nodes cannot hold a subscription, subscribe: a copy for outdated code is better than a lost message.
    """
    subscriptions = [
        (topic, function.queue)
        for function in functions
        if not spec_of(function).config.is_external
        for topic in spec_of(function).config.topics
    ]
    held = bool(subscriptions) and await _can_hold(client)
    for topic, queue in subscriptions:
        with suppress(PermissionDenied):  # this code reports that once it is current
            await client.subscriptions.add(topic, queue, in_code=True, held=held)


async def missing_subscribers(
    client: AsyncClient, path: str, names: Collection[str]
) -> list[Subscription]:
    """Return the subscriptions that code has made for functions at a path, except for the functions ``names``."""
    return [
        subscription
        for subscription in await _list(client, [path])
        if subscription.in_code
        and subscription.queue.rpartition("/")[0] == path
        and _name_of(subscription) not in names
    ]


async def unsubscribe_deleted(
    client: AsyncClient, missing: Collection[Subscription], live: LiveCode, program: Program
) -> None:
    """End the subscriptions of the functions that were deleted from a program, unless running code still has them."""
    with suppress(PermissionDenied):
        docs = await read_records(client, live.namespace, [*map(_name_of, missing)])
        running = {
            key
            for code in await live.running(client)
            for key, declared in code.items()
            if declared.implemented
        }
        for subscription in missing:
            name = _name_of(subscription)
            origin = record_in(docs.get(name)).origin
            if name not in running and origin is not None and program.has_deleted(origin):
                await _end(client, subscription)


async def unsubscribe_abandoned(
    client: AsyncClient, missing: Collection[Subscription], path: str
) -> None:
    """End the subscriptions of the functions that have no worker, and a copy that has waited for a week.

    This bounds the copies of a deleted function about which :func:`unsubscribe_deleted` is in doubt. The list of
    workers can be incomplete, as after a node's restart, so it acts only if the nodes can hold a subscription.
    """
    with suppress(PermissionDenied, TooLarge):
        before_ms = await client.time() - ABANDONED_MS
        abandoned = {
            queue.name
            for queue in await client.queues(f"{path}/")
            if queue.claimable and (queue.oldest_ready_at or before_ms) < before_ms
        }
        if abandoned:
            workers = await client.diagnostics.workers()
            abandoned -= {queue for worker in workers for queue in worker.queues}
        for subscription in missing:
            if subscription.queue in abandoned and await _can_hold(client):
                await _end(client, subscription)


def _name_of(subscription: Subscription) -> str:
    return subscription.queue.rpartition("/")[2]


async def _end(client: AsyncClient, subscription: Subscription) -> None:
    topic, queue = subscription.topic, subscription.queue
    if await client.subscriptions.delete(topic, queue):
        _log.info("%s: unsubscribed from %s, which its code no longer has", queue, topic)


async def _list(client: AsyncClient, paths: Iterable[str]) -> list[Subscription]:
    found: list[Subscription] = []
    for path in dict.fromkeys(paths):
        with suppress(PermissionDenied):
            found += await client.subscriptions.list(path or "/")
    return found


async def _can_hold(client: AsyncClient) -> bool:
    return (await client.cluster.status()).log_format >= HOLDING_FORMAT
