"""Documents to subscribe queues to topics. A topic is a queue ``APP/raftq-topics/NAME``; an insert there publishes."""

from typing import Annotated, Final, Literal, TypeAlias

from msgspec import UNSET, Meta, UnsetType, field

from raftq.wire.documents import (
    Document,
    ListReply,
    QueueName,
    QueuePath,
    Reply,
    Selector,
    TopLevelReply,
)
from raftq.wire.open_sets import Open

MAX_SUBSCRIBERS: Final = 100  # of one topic
MAX_SUBSCRIPTIONS: Final = 10_000
MAX_OWED: Final = 1_000  # of the waiting messages that the list of topics examines for each
MAX_UNROUTED: Final = 100
NO_SUBSCRIBER: Final = "the topic has no subscriber"  # the log of such a message in the history

Health: TypeAlias = Literal["held", "blocked", "unknown", "failing", "paused", "late", "healthy"]


class SubscribeRequest(Document):
    """Copy each later message of ``topic`` to ``queue``. It is safe to repeat.

    This needs ``read`` on the topic, and ``insert`` and ``change`` on the queue. Workers set ``in_code``, and remove
    such a subscription when the function's code no longer has it.

    With ``held``, a new subscription begins as held; see ``unsubscribe``. An existing one stays as it is. Workers set
    this while their code is not current yet.
    """

    topic: QueueName
    queue: QueueName
    in_code: bool = False
    held: bool = False


class UnsubscribeRequest(Document):
    """Stop copying the messages of ``topic`` to ``queue``. The copies that it already has are kept.

    This needs ``change`` on the queue, or ``delete`` on the topic.

    Without ``drop_messages``, a subscription with ``in_code`` is first *held* for 70 minutes. Its messages wait in the
    topic, and are copied if the queue subscribes again in that time. Only ``topics`` lists a held subscription.
    """

    topic: QueueName
    queue: QueueName
    drop_messages: bool = False


class SubscriptionReply(TopLevelReply, kw_only=True):
    """``changed`` is false if there was nothing to do."""

    changed: bool


class SubscriptionsRequest(Document):
    """The subscriptions whose topic or queue you may read. With ``path``, one of the two is at or below that path."""

    path: Selector[QueuePath] = UNSET


class Subscription(Reply):
    """A queue that gets a copy of each message of a topic. ``set_by`` names the token that has subscribed it.

    It is empty unless you have ``read`` on the queue or ``delete`` on the topic.
    ``since`` is when, in ms since the epoch.
    """

    topic: str
    queue: str
    in_code: bool = False
    set_by: str = ""
    since: int = 0


class SubscriptionsReply(TopLevelReply, kw_only=True):
    """The subscriptions that match, sorted by topic and queue."""

    subscriptions: list[Subscription]


class TopicsRequest(Document):
    """The topics that you may read, and those to which a queue subscribes that you may read.

    With ``path``, the topic or one of its subscribers is at or below that path.
    """

    path: Selector[QueuePath] = UNSET
    limit: Annotated[int, Meta(ge=1, le=1_000)] = 100


class Subscriber(Reply, kw_only=True):
    """A subscription in the list of topics.

    ``owed`` counts the messages that wait for this queue, among the first 1,000 that wait. ``error`` says why it
    can take no copy now; without ``read`` on the queue, that is only a code.
    A held subscription ends at ``held_until``, in ms since the epoch.

    ``waiting``, ``retrying`` and ``failed`` (dead-lettered) count all jobs of the queue, as a count of jobs does. They
    need ``read`` on it and on its dead-letter queue. ``health`` is the first of these that applies: ``held``;
    ``blocked``, if it has an ``error``; ``unknown``, without counts; ``failing``; ``paused``, or snoozed, also if most
    ready jobs wait for such a group or limit; ``late``, if a job has been claimable for five minutes, or for 12 seconds
    without a worker; ``healthy``, or ``unknown`` if the topic's shard has not said what is owed.
    """

    queue: str
    in_code: bool = False
    set_by: str = ""
    since: int = 0
    held_until: int = 0
    owed: int = 0
    error: str = ""
    health: Open[Health] = "unknown"
    waiting: int | UnsetType = UNSET
    retrying: int | UnsetType = UNSET
    failed: int | UnsetType = UNSET


class TopicStatus(Reply, kw_only=True):
    """A topic. If you may not read it, it has no counts, and only the subscribers that you may read.

    ``backlog`` counts the messages that are due, and still owe a copy. ``delayed`` counts those that are not due yet.
    ``unrouted`` counts up to 100 messages in the history that found no subscriber; ``more_unrouted`` says that there
    may be more. To list them, search the topic's history for the text "the topic has no subscriber".
    ``missing`` has up to ten queues for which messages wait because their publisher declares them as subscribers.
    """

    name: str
    subscribers: list[Subscriber]
    backlog: int | UnsetType = UNSET
    delayed: int | UnsetType = UNSET
    unrouted: int | UnsetType = UNSET
    more_unrouted: bool = False
    missing: list[str] = field(default_factory=list)


class TopicsReply(ListReply, kw_only=True):
    """The topics, sorted by name."""

    topics: list[TopicStatus]
