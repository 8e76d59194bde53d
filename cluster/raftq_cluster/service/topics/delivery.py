"""Plan the modifications that deliver one claimed message. No I/O.

Normally one modification inserts all copies and completes the message, so a failover neither loses nor repeats a copy.
If that would be large, the copies are inserted in several steps. A step that is refused is split in two, until the
subscribers that take no copy are found. Each step also writes into the message's header to whom a copy is still
``owed``. So a full subscriber delays only its own copy: the message is postponed, and then goes to it alone.
"""

from collections.abc import Callable, Sequence
from typing import Final

from msgspec import MsgspecError, Raw, json

from raftq.wire.durations import DAY_MS, HOUR_MS
from raftq.wire.history import MAX_LOG_BYTES
from raftq.wire.job_header import META, OWED, TOPIC
from raftq.wire.names import MAX_ATTEMPT, SHIELD_HEADER
from raftq.wire.subscriptions import MAX_SUBSCRIBERS, NO_SUBSCRIBER
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import (
    OptionalTuple,
    content_bytes,
    headers_of,
    job_header_of,
    key_of,
    with_fields,
)
from raftq_cluster.core.outcomes import Modified, Outcome, Refused, TaskRow
from raftq_cluster.service.consumer import LEASE_MS, MAX_ERROR_CHARS
from raftq_cluster.service.protocol.jobs import fields_of

CLAIMANT: Final = "raftq-relay"
# A message with a key is kept this long, unless it has a ``keep``. Otherwise its key would be free within a moment.
KEYED_KEEP_MS: Final = DAY_MS
FIRST_RETRY_MS: Final = 1_000
MAX_RETRY_MS: Final = HOUR_MS
MAX_POSTPONE_MS: Final = 30_000  # shorter, because such a message is late for all its subscribers
MAX_STEP_BYTES: Final = 512 << 10  # of the copies of one step, unless it has only one
# What a copy counts as besides its data, so that small ones have a limit too.
_COPY_BYTES: Final = 1_000
_REFUSES: Final = " takes no copy: "  # in an error, between the subscriber and the reason
HELD: Final = "the current code has no such on=, so its messages wait for a rollback"
_decode_owed: Final = json.Decoder(list[str]).decode


class Delivery:
    """The copies that a claimed message still needs. Pass the outcome of each :meth:`step` to :meth:`goes_on`."""

    def __init__(
        self,
        row: TaskRow,
        subscribers: Sequence[str],
        new_id: Callable[[], str],
        held: Sequence[str] = (),
    ) -> None:
        self._row = row
        self._new_id = new_id
        self._header = _header_of(row)
        # A publisher can write ``owed`` too, so it only ever narrows the subscribers.
        if (owed := owed_by(row)) is not None:
            subscribers = [queue for queue in subscribers if queue in owed]
            held = [queue for queue in held if queue in owed]
        self._is_continued = owed is not None
        self._optional = fields_of_copy(row.queue, headers_of(row.optional), self._header)
        self._copy_bytes = len(row.data) + content_bytes(self._optional) + _COPY_BYTES
        width = min(max(1, MAX_STEP_BYTES // self._copy_bytes), MAX_SUBSCRIBERS)
        # The subscribers of each coming step.
        self._steps = [subscribers[at : at + width] for at in range(0, len(subscribers), width)]
        self._refused = dict.fromkeys(held, HELD)  # the error of each queue that takes no copy
        self._copies: list[op.Insert] = []  # those of the current step
        self._error: str | None = None  # set if the message is only to be released
        self._log = ""  # for the message's record in the history

    @property
    def step_bytes(self) -> int:
        """About how large the next step is."""
        return self._copy_bytes * len(self._steps[0]) if self._steps else _COPY_BYTES

    def postpone(self, error: str) -> None:
        """Make no copy now, and only release the message for a later attempt."""
        self._steps = []
        self._error = error

    def step(self) -> op.Modify:
        """Return the next modification."""
        row = self._row
        self._copies = [self._copy(queue) for queue in self._steps[0]] if self._steps else []
        owed = [queue for queues in self._steps[1:] for queue in queues] + list(self._refused)
        if self._error is not None:
            change = _retry(row, self._error, MAX_POSTPONE_MS if self._error else MAX_RETRY_MS)
        elif not owed:
            change = self._completion()
        elif self._copies:
            options = op.ChangeOptions(job_header=self._header_with(owed))
            change = op.Change(row.id, row.version, None, op.LEASE, LEASE_MS, options=options)
        else:
            error = _REFUSES.join(next(iter(self._refused.items())))
            options = op.ChangeOptions(job_header=self._header_with(owed), log=_tail(self._log))
            change = _retry(row, error, MAX_RETRY_MS)._replace(options=options)
        return op.Modify(None, CLAIMANT, self._copies, [change])

    def goes_on(self, outcome: Outcome) -> bool:
        """Note the outcome of a step, and return whether another one is needed.

        After a version conflict or an outage, none is. The message is claimed again when its lease has expired.
        """
        if isinstance(outcome, Modified):
            del self._steps[:1]
            if not (self._copies and (self._steps or self._refused)):
                return False
            self._row = self._row._replace(version=outcome.changed[0].version)
            self._log += _lines_of(self._copies)
            self._is_continued = True
        elif not isinstance(outcome, Refused) or outcome.code == "dependency" or self._error == "":
            return False
        elif not self._steps:
            # The topic's own quota has no room for an error or a header. A release without them adds nothing. Do not
            # let the lease expire instead, because too many of those would dead-letter the message.
            self.postpone("")
        elif len(queues := self._steps.pop(0)) > 1:
            self._steps[:0] = queues[: len(queues) // 2], queues[len(queues) // 2 :]
        else:
            self._refused[queues[0]] = outcome.detail
        return True

    def _copy(self, queue: str) -> op.Insert:
        """Return a subscriber's copy. Its kind, ``keep`` and ``expires`` are those that the subscriber has declared."""
        row = self._row
        return op.Insert(
            queue,
            self._new_id(),
            value=row.data,
            encoding=row.encoding,
            priority=row.priority,
            is_new_id=True,
            group=row.group,
            optional=self._optional,
        )

    def _completion(self) -> op.Change:
        row = self._row
        log = self._log + _lines_of(self._copies)
        options = op.ChangeOptions(
            completes=True,
            job_header=self._header_with([]) if self._is_continued else None,
            log=_tail(log or ("" if self._is_continued else NO_SUBSCRIBER)),
        )
        keep_ms = KEYED_KEEP_MS if key_of(row.optional) else 0
        return op.Change(row.id, row.version, None, op.DELAY, keep_ms, options=options)

    def _header_with(self, owed: list[str]) -> bytes:
        fields: dict[str, object] = {k: field for k, field in self._header.items() if k != OWED}
        return json.encode(fields | {OWED: owed} if owed else fields)


def fields_of_copy(topic: str, headers: bytes, job_header: dict[str, Raw]) -> OptionalTuple:
    """Return the optional fields of a copy of a message with these headers."""
    copied = {META: job_header[META]} if META in job_header else {}
    header = json.encode(copied | {TOPIC: topic})
    return with_fields((), headers=_without_shield(headers), job_header=header)


def owed_by(row: TaskRow) -> list[str] | None:
    """Return the queues that still need a copy of a message, or None if its delivery has not begun."""
    owed = _header_of(row).get(OWED)
    try:
        return None if owed is None else _decode_owed(owed)
    except MsgspecError:
        return None


def refusal_in(error: str) -> tuple[str, str]:
    """Split the error of a waiting message into the subscriber that has refused its copy, or "", and the reason."""
    queue, found, reason = error.partition(_REFUSES)
    return (queue, reason) if found else ("", error)


def _retry(row: TaskRow, error: str, max_delay_ms: int) -> op.Change:
    delay_ms = min(FIRST_RETRY_MS << min(max(row.attempt, 0), 32), max_delay_ms)
    attempt = min(row.attempt + 1, MAX_ATTEMPT)
    err = error[:MAX_ERROR_CHARS] or None
    return op.Change(row.id, row.version, None, op.DELAY, delay_ms, attempt=attempt, err=err)


def _header_of(row: TaskRow) -> dict[str, Raw]:
    header = job_header_of(row.optional)
    return fields_of(header) if header and isinstance(header, bytes) else {}


def _without_shield(headers: bytes) -> bytes:
    """Remove the header that concerns only the message's own place in a workflow."""
    if SHIELD_HEADER.encode() not in headers:
        return headers
    kept = {name: text for name, text in fields_of(headers).items() if name != SHIELD_HEADER}
    return json.encode(kept) if kept else b""


def _lines_of(copies: list[op.Insert]) -> str:
    return "".join([f"copied to {copy.queue} as {copy.id}\n" for copy in copies])


def _tail(log: str) -> bytes:
    return log.rstrip().encode()[-MAX_LOG_BYTES:]
