"""Store the subscriptions that ``on=`` declares, and end those that only earlier code has declared.

A subscription that an operator or a program has made is left alone. So is that of a function that no longer exists.
"""

import logging
from collections.abc import Collection
from contextlib import suppress
from typing import Final

from raftq.client.async_client import AsyncClient
from raftq.errors import PermissionDenied
from raftq.jobs.definition import JobDefinition, spec_of
from raftq.wire.subscriptions import Subscription

_log: Final = logging.getLogger("raftq.worker")


async def declare_subscriptions(
    client: AsyncClient, functions: Collection[JobDefinition], maybe_outdated: Collection[str] = ()
) -> None:
    """Make the subscriptions of these functions match their code.

    The queues in ``maybe_outdated`` lose no subscription, because newer code that needs it would miss messages.

    Raises:
        PermissionDenied: the token may not subscribe a function.
    """
    wanted = {function.queue: spec_of(function).config.topics for function in functions}
    stored: dict[tuple[str, str], Subscription] = {}
    for path in dict.fromkeys(function.app.path for function in functions):
        with suppress(PermissionDenied):
            found = await client.subscriptions.list(path or "/")
            stored |= {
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
                "%s has a subscription that this code lacks. If no code needs it: raftq topics unsubscribe %s %s",
                queue, topic, queue,
            )  # fmt: skip
        else:
            await client.subscriptions.delete(topic, queue)
