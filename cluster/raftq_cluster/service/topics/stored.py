"""How subscriptions are stored.

A subscription is a doc whose key is the topic, and whose secondary key is the queue. The relay acts on it without a
token. So neither of the two teams may write it: a forged doc could write into any queue, or read any topic. All
subscriptions are therefore in one namespace that belongs to no app, and only ``apis/subscriptions`` writes there.

A deploy that removes ``on=`` may be rolled back, so it only *holds* the subscription. The messages then wait in the
topic until the queue subscribes again, or the hold expires. An expired hold counts as deleted.
"""

from collections.abc import Iterable
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from msgspec import MsgspecError, Struct, json
from msgspec.structs import replace

from raftq.wire.durations import HOUR_MS, MINUTE_MS
from raftq.wire.names import is_topic
from raftq.wire.subscriptions import MAX_SUBSCRIPTIONS
from raftq_cluster.core.outcomes import DocRow
from raftq_cluster.core.queries import Docs
from raftq_cluster.service.checks.names import check_queue
from raftq_cluster.service.checks.node_docs import SUBSCRIPTIONS_NAMESPACE
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.schedules.runs import is_function

NAMESPACE: Final = SUBSCRIPTIONS_NAMESPACE
# Concurrent requests can exceed the limit on subscriptions by a few.
_MAX_DOCS: Final = 2 * MAX_SUBSCRIPTIONS
# An hour, and the time that the workers of a rollback may need to take over.
HOLD_MS: Final = HOUR_MS + 10 * MINUTE_MS


class Subscription(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The value of a subscription's doc. ``held_until`` is 0 unless it is held."""

    topic: str
    queue: str
    in_code: bool = False
    set_by: str = ""
    since: int = 0
    held_until: int = 0

    def has_expired(self, now_ms: int) -> bool:
        """Return whether this was held, and no longer is."""
        return 0 < self.held_until <= now_ms


_decode: Final = json.Decoder(Subscription).decode


def id_of(topic: str, queue: str) -> str:
    """Return the id of a subscription's doc. It is a hash, because the two names can be longer than an id."""
    return blake2b(f"{topic} {queue}".encode(), digest_size=16).hexdigest()


def docs_query(topic: str | None, *, omit_values: bool = False) -> Docs:
    """Return the query for the subscriptions of a topic, or for all of them."""
    return Docs(NAMESPACE, (), topic, "", "", _MAX_DOCS, omit_values=omit_values)


def check_subscription(topic: str, queue: str) -> None:
    """Raise ``Refusal`` unless ``queue`` can subscribe to ``topic``."""
    check_queue(topic, "topic")
    check_queue(queue)
    for field, name in (("topic", topic), ("queue", queue)):
        if name.endswith("*"):
            raise Refusal("invalid", f"give an exact name, not the pattern {name}", field=field)
    if not (is_topic(topic) and is_function(topic)):
        raise Refusal(
            "invalid", f"{topic} is no topic: write /APP/raftq-topics/NAME", field="topic"
        )
    if not can_subscribe(queue):
        raise Refusal("invalid", f"{queue} cannot subscribe: write /APP/FUNCTION", field="queue")


def can_subscribe(queue: str) -> bool:
    """Return whether a name is that of a function which can have a subscription."""
    try:
        check_queue(queue)
    except Refusal:
        return False
    return is_function(queue) and not (is_topic(queue) or queue.endswith("*"))


def valid_docs(docs: Iterable[DocRow]) -> list[DocRow]:
    """Return the docs that are subscriptions. An operator can write others into their namespace."""
    return [doc for doc in docs if _is_valid(doc.id, doc.key, doc.secondary_key)]


def subscriptions_in(docs: Iterable[DocRow], now_ms: int) -> list[Subscription]:
    """Return the active and the held subscriptions among these docs."""
    found = map(subscription_of, valid_docs(docs))
    return [subscription for subscription in found if not subscription.has_expired(now_ms)]


@lru_cache(MAX_SUBSCRIPTIONS)
def subscription_of(doc: DocRow) -> Subscription:
    """Return what a doc stores. The topic and the queue are its keys, whatever its value."""
    try:
        stored = _decode(doc.value)
    except MsgspecError:
        stored = Subscription(topic="", queue="")
    return replace(stored, topic=doc.key, queue=doc.secondary_key, since=doc.created)


@lru_cache(MAX_SUBSCRIPTIONS)  # the relay asks for each batch of messages
def _is_valid(id_: str, topic: str, queue: str) -> bool:
    try:
        check_subscription(topic, queue)
    except Refusal:
        return False
    return id_ == id_of(topic, queue)
