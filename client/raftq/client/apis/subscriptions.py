"""``client.subscriptions``: which queues get the messages of which topics."""

import builtins

from msgspec import UNSET, UnsetType

from raftq.client.calls import Calls
from raftq.wire import subscriptions as api


class AsyncSubscriptionsApi:
    """``client.subscriptions``: the subscriptions of queues to topics. ``@app.job(on=…)`` needs none of these calls."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def list(self, path: str | UnsetType = UNSET) -> builtins.list[api.Subscription]:
        """List the subscriptions, or those whose topic or queue is at or below ``path``."""
        request = api.SubscriptionsRequest(path=path)
        reply = await self._calls.reply("subscriptions", request, api.SubscriptionsReply)
        return reply.subscriptions

    async def topics(self, path: str | UnsetType = UNSET, *, limit: int = 100) -> api.TopicsReply:
        """List the topics with their subscribers and backlogs. ``path`` selects by the topic or a subscriber."""
        request = api.TopicsRequest(path=path, limit=limit)
        return await self._calls.reply("topics", request, api.TopicsReply)

    async def add(
        self, topic: str, queue: str, *, in_code: bool = False, held: bool = False
    ) -> bool:
        """Copy each later message of ``topic`` to ``queue``. Return whether the subscription is new.

        With ``held``, the messages for a new subscription only wait, as after :meth:`delete`.
        """
        request = api.SubscribeRequest(topic=topic, queue=queue, in_code=in_code, held=held)
        return (await self._calls.reply("subscribe", request, api.SubscriptionReply)).changed

    async def delete(self, topic: str, queue: str, *, drop_messages: bool = False) -> bool:
        """End a subscription, and return whether there was one. The copies that the queue has are kept.

        Without ``drop_messages``, the messages for a subscription from ``on=`` wait 70 minutes for a rollback.
        """
        request = api.UnsubscribeRequest(topic=topic, queue=queue, drop_messages=drop_messages)
        return (await self._calls.reply("unsubscribe", request, api.SubscriptionReply)).changed
