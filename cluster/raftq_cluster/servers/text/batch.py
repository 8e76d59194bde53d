"""Sort the requests that arrived together into operations, waiting claims, queries and immediate replies.

``HANDLERS`` has one function for each verb. This module knows the verbs and limits of the service, but nothing about
connections or the order of replies. A *rid* is the client's id of a request, which the reply repeats. A *serial* is the
integer id of a task in this protocol. Source: ``docs/text-protocol.md``.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from operator import itemgetter
from typing import Any, Final, NamedTuple, TypeAlias, cast

from msgspec import Struct

from raftq.wire.documents import Reply
from raftq.wire.queues import QueuesReply, QueuesRequest
from raftq.wire.sizes import LARGE_BYTES
from raftq_cluster.apis import verbs
from raftq_cluster.apis.kinds import OperationVerb, Verb
from raftq_cluster.apis.verbs import VERBS
from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core.operations import Claim, Operation
from raftq_cluster.core.outcomes import Outcome
from raftq_cluster.servers.text import replies
from raftq_cluster.servers.text.limits import REPLIES_PER_CHUNK
from raftq_cluster.servers.text.parser import BROKEN, TOO_LARGE, Request
from raftq_cluster.servers.text.replies import AckEnding, Renderer
from raftq_cluster.service import audit
from raftq_cluster.service.api import ServiceApi, Shards
from raftq_cluster.service.checks.names import check_queue
from raftq_cluster.service.protocol import numbered_tasks
from raftq_cluster.service.protocol.decoding import decode_request
from raftq_cluster.service.protocol.large_values import decode_large
from raftq_cluster.service.refusals import Refusal, over_limit

MAX_SERIAL: Final = 2**63 - 1  # the largest task id that TaskQ's clients can parse
# The longest delay of a ``nack``: ten years, as for every other delay.
MAX_DELAY_MS: Final = 10 * 365 * 86_400_000
# The most digits in a number in a request. No valid value needs so many, but clients may send leading zeros.
_MAX_NUMBER_DIGITS: Final = 100
_CALL: Final = b"call"
# Getters for two fields of a ``Request`` tuple.
_verb_of: Final = itemgetter(0)
_name_of: Final = itemgetter(2)

_HELP_TEXT: Final = b"""\
RID enq QUEUE LEN BODY        RID enqed QUEUE ID
RID deq QUEUE                 RID deqed QUEUE ID LEN BODY
RID ack QUEUE ID              RID acked QUEUE ID
RID touch QUEUE ID            RID touched QUEUE ID     (the lease starts again)
RID nack QUEUE ID [DELAY_MS]  RID nacked QUEUE ID      (ready again, after DELAY_MS)
RID stats QUEUE               RID ok LEN BODY
RID call VERB LEN BODY        RID ok LEN BODY, or RID fail CODE LEN BODY
                              VERB: %b
RID ping                      RID pong
RID auth TOKEN                RID authed
RID help                      RID ok LEN BODY
If any request but call is refused: RID error MSG
RID is a number of your choice. With LEN 0 the body is the rest of the line."""

_HELP: Final = _HELP_TEXT % " ".join(VERBS).encode()


ReplySpec: TypeAlias = tuple[Renderer, bytes, Any]
"""How to build the reply to an operation once its outcome is known.

The tuple is ``(render, request id, extra data)``, and the reply is ``render(rid, extra, index, outcome)``.
"""


class Wait(Struct, frozen=True):
    """A claim that waits for a task, up to ``wait_ms``."""

    claim: Claim
    wait_ms: int
    reply_spec: ReplySpec


class Query(NamedTuple):
    """A request that runs as a coroutine, such as a read. If it raises a ``Refusal``, ``refused`` builds the reply."""

    rid: bytes
    run: Callable[[], Awaitable[tuple[int, Reply]]]
    refused: Callable[[Refusal], bytes]
    is_long_poll: bool = False  # whether it waits for a change, which can take minutes
    is_large: bool = False


class _AuthRequest(Exception):  # noqa: N818 - control flow that ends a batch, not an error
    """Raised at an ``auth`` request to end the batch, because later requests run with the new token's permissions."""

    def __init__(self, rid: bytes, secret: str) -> None:
        super().__init__()
        self.rid = rid
        self.secret = secret


class Batch:
    """Requests that arrived together, divided into operations, waiting claims, queries and immediate replies.

    Args:
        service: the service with the client's permissions.
        ending: holds the last byte of each ``acked`` reply: normally a line end, but a space for TaskQ's Go client.
    """

    __slots__ = (
        "audit_lines",
        "auth_request",
        "ending",
        "final_response",
        "operations",
        "queries",
        "replies",
        "reply_specs",
        "service",
        "waits",
    )

    def __init__(self, service: ServiceApi, ending: AckEnding) -> None:
        self.service = service
        self.ending = ending
        self.operations: list[Operation] = []
        self.reply_specs: list[ReplySpec] = []  # one per operation
        self.audit_lines: dict[int, audit.Line] = {}  # by the ``id`` of an audited operation
        self.replies: list[bytes] = []  # immediate replies, which do not need the service
        self.waits: list[Wait] = []
        self.queries: list[Query] = []
        # The request id and the token of the ``auth`` request that ended this batch, if any.
        self.auth_request: tuple[bytes, str] | None = None
        # Set if the client's input cannot be parsed any further. This error is sent after all other replies, and then
        # the connection is closed.
        self.final_response = b""

    def add(self, requests: Iterator[Request]) -> None:
        """Add requests up to the first ``auth``.

        Later requests stay in the iterator, because they have other permissions.

        An invalid request gets an error reply and does not raise.
        """
        handlers = HANDLERS
        for verb, rid, name, rest in requests:
            try:
                handlers[verb](self, rid, name, rest)
            except Refusal as refusal:
                if verb == _CALL:
                    self.replies.append(replies.fail(rid, refusal))
                else:
                    self.replies.append(replies.error(rid, refusal))
            except _AuthRequest as auth:
                self.auth_request = auth.rid, auth.secret
                return

    def split_by_shard(self, shards: Shards, requests: Sequence[Request]) -> Iterable["Batch"]:
        """Split the operations into one batch for each shard, so that a slow shard does not delay the other replies.

        Waits, queries and immediate replies stay in this batch.
        """
        # Fast path: if all requests name the same queue, they go to the same shard. This does not apply to ``call``,
        # whose name field is a verb and not a queue.
        names = set(map(_name_of, requests))
        is_one_queue = len(names) == 1 and _CALL not in map(_verb_of, requests)
        groups = shards.split(self.operations, self.reply_specs, is_one_queue=is_one_queue)
        for operations, reply_specs in groups:
            part = Batch(self.service, self.ending)
            part.operations = operations
            part.reply_specs = reply_specs
            part.audit_lines = self.audit_lines
            yield part

    def end_audit_lines(self, outcomes: Sequence[Outcome]) -> None:
        """Log the audited operations. Rendering cannot do that, because it is skipped if the client has left."""
        for operation, outcome in zip(self.operations, outcomes, strict=True):
            if line := self.audit_lines.get(id(operation)):
                line.end_with(outcome)

    def render(self, index: int, outcomes: Sequence[Outcome]) -> Iterator[list[bytes]]:
        """Yield the replies to this batch's operations, in their order, a few at a time."""
        chunk: list[bytes] = []
        for position, (render, rid, extra) in enumerate(self.reply_specs):
            if len(chunk) == REPLIES_PER_CHUNK:
                yield chunk
                chunk = []
            chunk.append(render(rid, extra, index, outcomes[position]))
        yield chunk


# A handler adds one request to a batch. It is called as ``handler(batch, rid, name, rest)``. The last three arguments
# are fields of ``parser.Request``.
Handler: TypeAlias = Callable[[Batch, bytes, bytes, bytes], None]


def _enq(batch: Batch, rid: bytes, name: bytes, rest: bytes) -> None:
    batch.operations.append(numbered_tasks.enq(batch.service, _decode_name(name), rest))
    batch.reply_specs.append((replies.enqed, rid, name))


def _deq(batch: Batch, rid: bytes, name: bytes, rest: bytes) -> None:
    del rest
    batch.operations.append(numbered_tasks.deq(_decode_name(name)))
    batch.reply_specs.append((replies.deqed, rid, name))


def _ack(batch: Batch, rid: bytes, name: bytes, rest: bytes) -> None:
    batch.operations.append(
        numbered_tasks.settle(dialect.ACK, _decode_name(name), _parse_serial(rest))
    )
    batch.reply_specs.append((replies.acked, rid, batch.ending))


def _touch(batch: Batch, rid: bytes, name: bytes, rest: bytes) -> None:
    batch.operations.append(
        numbered_tasks.settle(dialect.TOUCH, _decode_name(name), _parse_serial(rest))
    )
    batch.reply_specs.append((replies.settled, rid, b"touched"))


def _nack(batch: Batch, rid: bytes, name: bytes, rest: bytes) -> None:
    digits, _, delay = rest.partition(b" ")
    delay_ms = _parse_number(delay or b"0", MAX_DELAY_MS, "delay_ms")
    batch.operations.append(
        numbered_tasks.settle(dialect.NACK, _decode_name(name), _parse_serial(digits), delay_ms)
    )
    batch.reply_specs.append((replies.settled, rid, b"nacked"))


def _call(batch: Batch, rid: bytes, name: bytes, rest: bytes) -> None:
    verb = VERBS.get(_decode_name(name))
    if verb is None:
        raise Refusal("not_found", f"there is no verb {_decode_name(name)[:40]!r}; see: RID help")
    # Check the token first, so that no time is spent on decoding an anonymous client's document.
    batch.service.check_token()
    if len(rest) > LARGE_BYTES:
        run_large = partial(_call_large, batch.service, verb, rest)
        batch.queries.append(Query(rid, run_large, partial(replies.fail, rid), is_large=True))
        return
    document = decode_request(rest, verb.request, batch.service.limits)
    if not isinstance(verb, OperationVerb) or not verb.is_operation(document):
        run = partial(verbs.serve, batch.service, verb, document)
        is_long_poll = verb.wait_ms(document) > 0
        batch.queries.append(Query(rid, run, partial(replies.fail, rid), is_long_poll))
        return
    is_audited = verb.name in audit.ACTIONS
    operation = (
        _build_audited(batch, verb, document) if is_audited else verb.build(batch.service, document)
    )
    reply_spec: ReplySpec = (replies.called, rid, verb)
    wait_ms = verb.wait_ms(document)
    if wait_ms:  # a claim is the only operation that can wait
        batch.waits.append(Wait(cast(Claim, operation), wait_ms, reply_spec))
    else:
        batch.operations.append(operation)
        batch.reply_specs.append(reply_spec)


def _build_audited(batch: Batch, verb: OperationVerb, document: Any) -> Operation:
    line = audit.Line(batch.service, verb.name, document)
    try:
        operation = verb.build(batch.service, document)
    except Refusal as refusal:
        line.end(refusal)
        raise
    batch.audit_lines[id(operation)] = line
    return operation


async def _call_large(service: ServiceApi, verb: Verb, body: bytes) -> tuple[int, Reply]:
    document = await decode_large(service, body, verb.request)
    return await verbs.serve(service, verb, document, is_large=True)


def _stats(batch: Batch, rid: bytes, name: bytes, rest: bytes) -> None:
    del rest
    queue = _decode_name(name)
    check_queue(queue)
    run = partial(_queue_stats, batch.service, queue)
    batch.queries.append(Query(rid, run, partial(replies.error, rid)))


async def _queue_stats(service: ServiceApi, queue: str) -> tuple[int, Reply]:
    document = QueuesRequest(exact=[queue], limit=1)
    index, reply = await verbs.call(service, VERBS["queues"], document)
    queues = cast(QueuesReply, reply).queues
    if not queues:
        raise Refusal("not_found", f"there is no task in queue {queue}", index=index)
    return index, queues[0]


def _ping(batch: Batch, rid: bytes, name: bytes, rest: bytes) -> None:
    del name, rest
    batch.replies.append(b"%b pong\n" % rid)


def _auth(batch: Batch, rid: bytes, name: bytes, rest: bytes) -> None:
    del batch, rest
    raise _AuthRequest(rid, name.decode(errors="replace"))


def _help(batch: Batch, rid: bytes, name: bytes, rest: bytes) -> None:
    del name, rest
    batch.replies.append(replies.ok(rid, _HELP))


def _too_large(batch: Batch, rid: bytes, name: bytes, rest: bytes) -> None:
    """Refuse a request whose body is too large. The parser skips that body.

    The argument ``name`` is the request's verb, and ``rest`` is the length of the body.
    """
    limit = batch.service.limits.max_body_bytes
    refusal = over_limit("too_large", f"a body of {int(rest)} bytes", "max_body_bytes", limit)
    if name == _CALL:
        batch.replies.append(replies.fail(rid, refusal))
    else:
        batch.replies.append(replies.error(rid, refusal))


def _broken(batch: Batch, rid: bytes, name: bytes, rest: bytes) -> None:
    """Set the error with which the connection ends. ``rest`` is the parser's message."""
    del name
    batch.final_response = replies.error_line(rid, rest)


HANDLERS: Final[dict[bytes, Handler]] = {
    b"enq": _enq,
    b"deq": _deq,
    b"ack": _ack,
    b"touch": _touch,
    b"nack": _nack,
    b"stats": _stats,
    _CALL: _call,
    b"ping": _ping,
    b"auth": _auth,
    b"help": _help,
    TOO_LARGE: _too_large,
    BROKEN: _broken,
}


def _decode_name(name: bytes) -> str:
    try:
        return name.decode()
    except UnicodeDecodeError:
        raise Refusal("invalid", "a name is not UTF-8") from None


def _parse_serial(digits: bytes) -> int:
    return _parse_number(digits, MAX_SERIAL, "id")


def _parse_number(digits: bytes, maximum: int, field: str) -> int:
    if digits.isdigit() and len(digits) <= _MAX_NUMBER_DIGITS:
        number = int(digits)
        if number <= maximum:
            return number
    raise Refusal("invalid", f"{field} is a number from 0 to {maximum}", field=field)
