"""Documents to subscribe queues to topics. A topic is a queue ``APP/raftq-topics/NAME``; an insert there publishes."""

from typing import Final

from msgspec import UNSET

from raftq.wire.documents import Document, QueueName, QueuePath, Reply, Selector, TopLevelReply

MAX_SUBSCRIBERS: Final = 100  # of one topic
MAX_SUBSCRIPTIONS: Final = 10_000
NO_SUBSCRIBER: Final = "the topic has no subscriber"  # the log of such a message in the history


class SubscribeRequest(Document):
    """Copy each later message of ``topic`` to ``queue``. It is safe to repeat.

    This needs ``read`` on the topic, and ``insert`` and ``change`` on the queue. Workers set ``in_code``, and remove
    such a subscription when the function's code no longer has it.
    """

    topic: QueueName
    queue: QueueName
    in_code: bool = False


class UnsubscribeRequest(Document):
    """Stop copying the messages of ``topic`` to ``queue``. The copies that it already has are kept.

    This needs ``change`` on the queue, or ``delete`` on the topic.
    """

    topic: QueueName
    queue: QueueName


class SubscriptionReply(TopLevelReply, kw_only=True):
    """``changed`` is false if there was nothing to do."""

    changed: bool


class SubscriptionsRequest(Document):
    """The subscriptions whose topic or queue you may read. With ``path``, one of the two is at or below that path."""

    path: Selector[QueuePath] = UNSET


class Subscription(Reply):
    """A queue that gets a copy of each message of a topic. ``set_by`` names the token that has subscribed it."""

    topic: str
    queue: str
    in_code: bool = False
    set_by: str = ""


class SubscriptionsReply(TopLevelReply, kw_only=True):
    """The subscriptions that match, sorted by topic and queue."""

    subscriptions: list[Subscription]
