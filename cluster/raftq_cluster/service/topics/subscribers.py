"""The subscribers of a topic, and which of them must get no copy now."""

from collections.abc import Iterable
from typing import Final

from raftq_cluster.core.permissions import INSERT, READ
from raftq_cluster.service.copy_checks import CopyChecks
from raftq_cluster.service.topics.stored import Subscription

_HELD: Final = "the current code has no such on=, so its messages wait for a rollback"
_MAY_NOT_READ: Final = "the token that has subscribed it may no longer read the topic"
_MAY_NOT_INSERT: Final = "the token that has subscribed it may no longer insert into it"


class Subscribers:
    """The subscribers of one topic at the time ``now_ms``.

    Attributes:
        by_queue: all of them.
        barred: the reason for each that must get no copy now, whether or not it has room.
    """

    __slots__ = ("barred", "by_queue", "now_ms")

    def __init__(
        self, subscriptions: Iterable[Subscription], checks: CopyChecks, now_ms: int
    ) -> None:
        self.by_queue = {subscription.queue: subscription for subscription in subscriptions}
        self.now_ms = now_ms
        self.barred = {
            queue: reason
            for queue, subscription in self.by_queue.items()
            if (reason := why_barred(subscription, checks))
        }

    def may_copy_to(self, queue: str) -> bool:
        """Return whether a queue has subscribed, and is not barred."""
        return queue in self.by_queue and queue not in self.barred


def why_barred(subscription: Subscription, checks: CopyChecks) -> str:
    """Return why a subscriber must get no copy now, or ""."""
    return _HELD if subscription.held_until else why_revoked(subscription, checks)


def why_revoked(subscription: Subscription, checks: CopyChecks) -> str:
    """Return why the subscription's token could no longer make a copy itself, or ""."""
    if not checks.allows(subscription.set_by, READ, subscription.topic):
        return _MAY_NOT_READ
    return "" if checks.allows(subscription.set_by, INSERT, subscription.queue) else _MAY_NOT_INSERT
