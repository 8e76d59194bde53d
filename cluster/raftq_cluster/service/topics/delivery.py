"""Plan the modifications that deliver a message. No I/O.

One modification inserts copies, and either completes the message or *parks* it: the message stays in its topic, and its
header says to whom a copy is still ``owed``. The modification names the message's version, so neither a failover nor a
second relay loses or repeats a copy. A message without ``owed`` owes one to every subscriber.

A publisher lists the subscribers that its code declares as ``expected``, because their workers may not have started
yet. The message waits for them as long as for a held subscription. The list never causes a copy by itself. It stops
counting for a queue that had subscribed when the message was parked, and has since been unsubscribed with its messages.
"""

from collections.abc import Callable, Container
from typing import Final, TypeVar

from msgspec import MsgspecError, Raw, json

from raftq.wire.durations import DAY_MS
from raftq.wire.history import MAX_LOG_BYTES
from raftq.wire.job_header import EXPECTED, META, OWED, TOPIC
from raftq.wire.names import MAX_ATTEMPT, RESERVED_HEADER_PREFIX, SHIELD_HEADER, prefix_of
from raftq.wire.subscriptions import MAX_SUBSCRIBERS, NO_SUBSCRIBER
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import (
    OptionalTuple,
    cost_of,
    expires_ms_of,
    headers_of,
    job_header_of,
    key_of,
    with_fields,
)
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.stored_value import Stored
from raftq_cluster.service.protocol.jobs import fields_of
from raftq_cluster.service.topics.stored import HOLD_MS, can_subscribe
from raftq_cluster.service.topics.subscribers import Subscribers

T = TypeVar("T")

CLAIMANT: Final = "raftq-relay"
# A message with a key is kept this long, unless it has a ``keep``. Otherwise its key would be free within a moment.
KEYED_KEEP_MS: Final = DAY_MS
MAX_STEP_BYTES: Final = 512 << 10  # of the copies of one modification, unless it has only one
_MAX_POSTPONE_MS: Final = 30_000
# What a copy counts as besides its data, so that small ones have a limit too.
_COPY_BYTES: Final = 1_000
# The errors of a parked message. They are short, because the store may be full.
_WAITS: Final = "waits for a subscriber"
_WAITS_UNCOPIED: Final = "waits for its first copy"
_EXPIRES_AT: Final = (
    "expires_at"  # in the header of a parked message, whose arrival time has changed
)
_OWED_IN: Final = "owed_in"  # in that header too: its topic. A node of 0.2.0 leaves it out
# In that header too: the expected queues that had subscribed, each with the end of its hold, or 0.
_SUBSCRIBED: Final = "subscribed"
_PARKING_FIELDS: Final = (OWED, _OWED_IN, _EXPIRES_AT, _SUBSCRIBED)
_EXPIRED: Final = "it has expired before each subscriber had a copy"
_decode_queues: Final = json.Decoder(list[str]).decode
_decode_topic: Final = json.Decoder(str).decode
_decode_holds: Final = json.Decoder(dict[str, int]).decode
_decode_time: Final = json.Decoder(int).decode


class Message:
    """A claimed or parked message.

    Attributes:
        owed: the queues that still need a copy, including expected ones that have not subscribed.
    """

    __slots__ = ("_expires_at", "_header", "_is_copied", "_is_expired", "_subscribers", "owed", "row")  # fmt: skip

    def __init__(self, row: TaskRow, subscribers: Subscribers) -> None:
        self.row = row
        self._subscribers = subscribers
        header = job_header_of(row.optional)
        self._header = fields_of(header) if header and isinstance(header, bytes) else {}
        self.owed = [*subscribers.by_queue]
        if EXPECTED in self._header and subscribers.now_ms < row.created + HOLD_MS:
            self.owed += self._missing()
        self._is_copied = self._is_expired = False
        if OWED in self._header and (listed := self._listed()) is not None:
            still_owed = set(listed)
            self.owed = [queue for queue in self.owed if queue in still_owed]
            self._is_copied = row.err != _WAITS_UNCOPIED
        self._expires_at = 0
        if expires_ms := expires_ms_of(row.optional):
            latest = row.modified + expires_ms
            self._expires_at = min(self._field(_EXPIRES_AT, _decode_time) or latest, latest)
            if self.owed and self._expires_at <= subscribers.now_ms:
                self.owed, self._is_expired = [], True

    def _listed(self) -> list[str] | None:
        """Return ``owed``, unless the message has brought it along from another topic."""
        is_own = self._field(_OWED_IN, _decode_topic) in (None, self.row.queue)
        return self._field(OWED, _decode_queues) if is_own else None

    def _expected(self) -> list[str]:
        return (self._field(EXPECTED, _decode_queues) or [])[:MAX_SUBSCRIBERS]

    def _missing(self) -> list[str]:
        missing = [queue for queue in self._expected() if queue not in self._subscribers.by_queue]
        if missing and self._listed() is not None:
            # A subscription that is gone, although no hold has expired, was ended on purpose.
            holds, now_ms = self._field(_SUBSCRIBED, _decode_holds) or {}, self._subscribers.now_ms
            missing = [
                queue for queue in missing if queue not in holds or 0 < holds[queue] <= now_ms
            ]
        return [*filter(can_subscribe, dict.fromkeys(missing))] if missing else missing

    def _field(self, name: str, decode: Callable[[Raw], T]) -> T | None:
        try:
            return decode(self._header[name])
        except (KeyError, MsgspecError):
            return None

    def step(
        self, to: Container[str], new_id: Callable[[], str], park_ms: int
    ) -> tuple[list[op.Insert], op.Change]:
        """Return the copies that are owed to the queues ``to``, and the change that completes or parks the message."""
        row = self.row
        expires_ms = self._expires_at and self._expires_at - self._subscribers.now_ms
        optional = fields_of_copy(row.queue, headers_of(row.optional), self._header, expires_ms)
        with_cost = with_fields(optional, cost=cost_of(row.optional))
        copies = [
            op.Insert(
                queue,
                new_id(),
                value=row.data,
                encoding=row.encoding,
                priority=row.priority,
                is_new_id=True,
                group=row.group,
                optional=with_cost if inherits_cost(row.queue, queue) else optional,
            )
            for queue in self.owed
            if queue in to
        ]
        # Leave out the ids of the copies. With them, any reader of the topic could probe another team's jobs.
        log = "\n".join([f"copied to {copy.queue}" for copy in copies]).encode()[-MAX_LOG_BYTES:]
        if len(copies) == len(self.owed):
            return copies, self._completion(log)
        rest = [queue for queue in self.owed if queue not in to]
        return copies, self._parking(rest, log, park_ms)

    def parking(self, park_ms: int) -> op.Change:
        """Return the change that parks the message without making a copy."""
        return self._parking(self.owed, b"", park_ms)

    def _parking(self, owed: list[str], log: bytes, park_ms: int) -> op.Change:
        fields: dict[str, object] = {**self._header, OWED: owed, _OWED_IN: self.row.queue}
        if self._expires_at:
            fields[_EXPIRES_AT] = self._expires_at
        if EXPECTED in self._header:
            by_queue = self._subscribers.by_queue
            subscribed = by_queue.keys() & self._expected()
            fields[_SUBSCRIBED] = {
                queue: by_queue[queue].held_until for queue in owed if queue in subscribed
            }
        options = op.ChangeOptions(job_header=json.encode(fields), log=log)
        err = _WAITS if log or self._is_copied else _WAITS_UNCOPIED
        return plain_parking(self.row, park_ms)._replace(err=err, options=options)

    def _completion(self, log: bytes) -> op.Change:
        row = self.row
        if self._is_expired:
            log = _EXPIRED.encode()
        elif not (log or self._is_copied):
            log = NO_SUBSCRIBER.encode()
        header = None
        if OWED in self._header:
            names = [name for name in self._header if name not in _PARKING_FIELDS]
            header = json.encode({name: self._header[name] for name in names})
        options = op.ChangeOptions(completes=True, job_header=header, log=log)
        keep_ms = KEYED_KEEP_MS if key_of(row.optional) else 0
        return op.Change(row.id, row.version, None, op.DELAY, keep_ms, options=options)


def inherits_cost(topic: str, queue: str) -> bool:
    """Return whether a subscriber's copy gets its message's cost. No publisher may spend another team's budgets."""
    return prefix_of(queue) == prefix_of(topic)


def fields_of_copy(
    topic: str, headers: bytes, job_header: dict[str, Raw], expires_ms: int = 0
) -> OptionalTuple:
    """Return the optional fields of a copy of a message with these headers.

    A copy also has the message's value, encoding, priority and group; see ``inherits_cost`` for its cost. Its kind and
    ``keep`` are those that the subscriber has declared.
    """
    if RESERVED_HEADER_PREFIX.encode() in headers:
        # raftq's own headers concern only the message. But the copies of a cleanup stay shielded.
        kept = {
            name: text
            for name, text in fields_of(headers).items()
            if name == SHIELD_HEADER or not name.startswith(RESERVED_HEADER_PREFIX)
        }
        headers = json.encode(kept) if kept else b""
    fields = {META: job_header[META], TOPIC: topic} if META in job_header else {TOPIC: topic}
    return with_fields((), headers=headers, job_header=json.encode(fields), expires_ms=expires_ms)


def plain_parking(row: TaskRow, park_ms: int) -> op.Change:
    """Return the change that parks a message, and leaves its header as it is."""
    err = None if row.err else _WAITS
    return op.Change(row.id, row.version, None, op.DELAY, park_ms, err=err)


def postponement(row: TaskRow) -> op.Change:
    """Return a release that adds no data, and so is never refused. Expired leases would dead-letter the message."""
    delay_ms = min(1_000 << min(max(row.attempt, 0), 32), _MAX_POSTPONE_MS)
    attempt = min(row.attempt + 1, MAX_ATTEMPT)
    return op.Change(row.id, row.version, None, op.DELAY, delay_ms, attempt=attempt)


def is_parked(row: TaskRow) -> bool:
    """Return whether the relay has put a delayed message aside. A publisher can write an error, but no claim."""
    return bool(row.err and row.claims and not row.claimant)


def has_header_on_disk(row: TaskRow) -> bool:
    """Return whether a query has left out the header. A ``Message`` of such a row may owe fewer or other copies."""
    return isinstance(job_header_of(row.optional), Stored)


def copy_bytes(row: TaskRow) -> int:
    """Return about how much one copy adds to the log."""
    optional = row.optional
    return len(row.value) + len(headers_of(optional)) + len(job_header_of(optional)) + _COPY_BYTES
