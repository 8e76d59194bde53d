"""The parts of a modification that write the logs of a task: its journal, its inbox and its stream.

Workflows are built from these. Positions count records from 0, and never repeat.
"""

from collections.abc import Iterable, Sequence
from dataclasses import KW_ONLY, dataclass

from msgspec import UNSET

from raftq.model.values import encode_json
from raftq.wire import documents


@dataclass(frozen=True, slots=True)
class Append:
    """A new entry, any JSON-serializable ``value``, in the journal of a task that you hold.

    ``claims`` must be that of the task as you claimed it, and ``position`` the end of the journal.
    The task's version does not matter, and stays as it is. With ``claims=0``, you append to a task
    that was never claimed. Until the next append, the task accepts ``only_signals`` with these names,
    at most 100; by default, all. If the first name is ``*``, it accepts all except the listed ones.
    """

    id: str
    claims: int
    position: int
    value: object
    only_signals: tuple[str, ...] | None = None


@dataclass(frozen=True, slots=True)
class Trim:
    """Delete the records before ``position`` from the ``"journal"`` or ``"inbox"`` of a task that you hold."""

    id: str
    log: documents.LogName
    position: int


@dataclass(frozen=True, slots=True)
class Post:
    """A signal with a JSON-serializable ``value``, for the workflow with ``id``, or with ``queue`` and ``key``.

    Of a token's signals with the same ``name`` and ``signal_id``, a workflow uses only the first.
    """

    name: str
    value: object = UNSET
    _: KW_ONLY
    id: str = ""
    queue: str = ""
    key: str = ""
    signal_id: str = ""
    by: str = ""


@dataclass(frozen=True, slots=True)
class Emit:
    """JSON-serializable ``chunks`` for the stream of a task that you hold. Jobs use ``current_job().emit`` instead.

    ``claims`` is as in :class:`Append`, and ``offset`` the number of events that you have added
    since that claim. A ``mark`` of ``"retry"`` or ``"discard"`` adds that event before the chunks;
    ``"keep"`` prevents a job's next ``retry``.
    """

    id: str
    claims: int
    offset: int
    chunks: Sequence[object] = ()
    step: str = ""
    mark: documents.StreamMark = ""


def add_emits(request: documents.ModifyRequest, emits: Iterable[Emit]) -> None:
    """Add emits to a request. Raises as :func:`add_log_parts`."""
    for emit in emits:
        chunks = [encode_json(chunk) for chunk in emit.chunks]
        request.emits.append(
            documents.Emit(
                id=emit.id,
                claims=emit.claims,
                offset=emit.offset,
                chunks=chunks,
                step=emit.step,
                mark=emit.mark,
            )
        )


def add_log_parts(
    request: documents.ModifyRequest,
    max_value_bytes: int,
    appends: Iterable[Append],
    trims: Iterable[Trim],
    posts: Iterable[Post],
) -> None:
    """Add these parts to a request.

    Raises:
        InvalidRequest: a value cannot be encoded as JSON.
        TooLarge: a value has more than ``max_value_bytes`` bytes.
    """
    for append in appends:
        value = encode_json(append.value, max_value_bytes)
        request.appends.append(
            documents.Append(
                id=append.id,
                claims=append.claims,
                position=append.position,
                value=value,
                only_signals=UNSET if append.only_signals is None else list(append.only_signals),
            )
        )
    for trim in trims:
        request.trims.append(documents.Trim(id=trim.id, log=trim.log, position=trim.position))
    for post in posts:
        document = documents.Post(
            name=post.name,
            id=post.id or UNSET,
            queue=post.queue or UNSET,
            key=post.key or UNSET,
            value=UNSET if post.value is UNSET else encode_json(post.value, max_value_bytes),
            signal_id=post.signal_id,
            by=post.by,
        )
        request.posts.append(document)
