"""Define what the frames between nodes of different shards contain. Pure.

A frame has the number of its request, a kind and a body (see ``connection``).
Operations are encoded as in the log, where a list of them is a *segment*. Outcomes are sent as tuples, and
documents as in the HTTP API. The tables below list what one shard may ask of another.
"""

from collections.abc import Mapping
from itertools import starmap
from typing import Any, Final, NamedTuple

from raftq_cluster.codec.checks import check_segment
from raftq_cluster.codec.entries import decode_segment
from raftq_cluster.codec.errors import CodecError
from raftq_cluster.core import operations as op
from raftq_cluster.core import outcomes as out
from raftq_cluster.core import queries
from raftq_cluster.core.dialect_operations import SETTLE, Settle
from raftq_cluster.core.tables.settings import SettingsRow
from raftq_cluster.core.tables.stored_outcomes import OUTCOMES, REFUSED, unpack_outcome
from raftq_cluster.service.refusals import Refusal, refusal_of

# The oldest log format that a shard can have. Older formats lack operations that other shards may send.
FORMAT_MIN: Final = 3

# The kinds of request frames, with their bodies.

# (segment, None). For a claim that waits: (segment with that claim, the other arguments of ``Service.claim``).
SUBMIT: Final = "submit"
READ: Final = "read"  # (name of a query, its fields, stale)
ASK: Final = "ask"  # (verb, document, its format, the fields of the client's ``Principal`` or None)
# Cancels the pending request with the frame's number. The body is true if the request is the claim of a worker that has
# ended. Whatever the request was, it is then answered with an empty claim.
CANCEL: Final = "end"
# A segment with a claim that was woken for a task, and leaves it to the next waiter (see ``waiting``). No response.
WAKE: Final = "wake"
STATUS: Final = "status"  # sent periodically, and so also a heartbeat
# The kinds of response frames.
DONE: Final = "done"  # (log index, outcomes)
PART: Final = "part"  # like DONE, with the first outcomes, if one frame is too small for all
ANSWER: Final = "answer"  # (log index, the answer to READ, ASK or STATUS)
REFUSAL: Final = "refusal"  # (log index, the outcome for a ``Refusal``, its field)
LEAVING: Final = "leaving"  # unsolicited: this node is stopping, so use another one

# The numbers of the outcomes. The state machine has none for ``NotDone``.
_NUMBERS: Final = {out.NotDone: 0} | {type_: number for number, (type_, _) in OUTCOMES.items()}
# The classes of the operations that clients can submit, by kind.
_OPERATIONS: Final[Mapping[int, Any]] = {
    op.CLAIM: op.Claim, op.MODIFY: op.Modify, op.RENEW: op.Renew, SETTLE: Settle, op.CONFIGURE: op.Configure,
    op.CHANGE_SETTINGS: op.ChangeSettings, op.FORGET: op.Forget, op.TRANSACT: op.Transact,
    op.CLAIM_DOCS: op.ClaimDocs, op.RESTRICTED: op.Restricted, op.WITHDRAW: op.Withdraw,
}  # fmt: skip
# The queries that another shard may ask, with the class of their rows.
ROWS: Final[Mapping[type, Any]] = {
    queries.Tasks: out.TaskRow,
    queries.Queues: out.QueueStats,
    queries.Docs: out.DocRow,
    queries.Namespaces: out.NamespaceStats,
    queries.AllSettings: SettingsRow,
}
QUERIES: Final[Mapping[str, Any]] = {type_.__name__: type_ for type_ in ROWS}
# The verbs about a single task or failure, which the shard that has it answers alone.
SINGLE_ITEM_VERBS: Final = frozenset({"task", "reason", "history", "failure"})
# The verbs that another shard may ask for. None changes the membership.
FORWARDED_VERBS: Final = SINGLE_ITEM_VERBS | {
    "tasks", "queues", "namespaces", "docs", "settings", "failures", "needs", "workers", "durations", "series",
    "events", "modify",
}  # fmt: skip


class ShardStatus(NamedTuple):
    """The answer to ``STATUS``."""

    cluster_id: str = ""
    leader: str = ""  # id of the node; "" if there is none
    leader_address: str = ""  # where other nodes reach the leader
    members: tuple[str, ...] = ()  # addresses


def unpack_operations(segment: bytes) -> list[Any]:
    """Decode operations. Raises ``CodecError`` if one is malformed, or of a kind that clients cannot submit."""
    operations = decode_segment(segment)
    check_segment(operations)
    try:
        return [_OPERATIONS[operation[0]]._make(operation) for operation in operations]
    except KeyError as error:
        raise CodecError(f"no client asks for operations of the kind {error}") from None


def outcome_fields(outcome: Any) -> tuple[int, Any]:
    """Return the number of an outcome's class and its fields, as a frame carries them."""
    return _NUMBERS[type(outcome)], outcome


def _read_outcome(number: int, fields: Any) -> Any:
    """Rebuild an outcome from the result of :func:`outcome_fields`."""
    if number == _NUMBERS[out.NotDone]:
        return out.NotDone(*fields)
    # ``OUTCOMES`` describes how answers are stored under idempotency keys. Rows are stored more compactly than they are
    # sent, so only a refusal can be unpacked by that code.
    if number == REFUSED:
        return unpack_outcome(number, fields)
    type_, shapes = OUTCOMES[number]
    if type_ is out.Settled:  # its only field is a single row
        return out.Settled(out.TaskRow._make(fields[0]))
    # Each field of the other outcomes is a list of rows, and its shape has the class of those rows.
    row_lists = zip(shapes, fields, strict=True)
    return type_(*[tuple(map(shape.type._make, rows)) for shape, rows in row_lists])


def outcome_of(refusal: Refusal) -> out.Refused | out.NotDone:
    """Return the outcome for a refusal from reading or routing. Neither ever gives ``outcome_unknown``."""
    if refusal.code == "unavailable":
        return out.NotDone(refusal.code, refusal.detail)
    limit = refusal.limit_name, refusal.limit or 0
    return out.Refused(refusal.code, refusal.detail, tuple(refusal.failed), *limit)


def read_results(kind: str, index: int | None, content: Any, field: str = "") -> list[Any]:
    """Return what a response frame carries: outcomes, one answer, or one ``Refusal``."""
    if kind == REFUSAL:
        refusal = refusal_of(_read_outcome(*content), index)
        refusal.field = field
        return [refusal]
    return [content] if kind == ANSWER else list(starmap(_read_outcome, content))
