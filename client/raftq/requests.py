"""Turn the arguments of calls, such as inserts and changes, into the documents and fields that are sent."""

from collections.abc import Iterable, Sequence
from typing import Literal, TypeVar

from msgspec import UNSET

from raftq.errors import InvalidRequest
from raftq.tasks import Change, Insert
from raftq.values import encode_value
from raftq.wire import documents

Name = TypeVar("Name", bound=str)


def as_list(names: Name | Iterable[Name]) -> list[Name]:
    """Return one name or several names as a list."""
    return [names] if isinstance(names, str) else list(names)


def consistency(stale: bool) -> Literal["linearizable", "stale"]:
    """Return the ``consistency`` field of a query. A stale read is answered without asking the leader."""
    return "stale" if stale else "linearizable"


def insert_document(insert: Insert, value_bytes_max: int) -> documents.Insert:
    """Return the wire document for a new task.

    Raises:
        InvalidRequest: the value cannot be encoded as JSON, or both ``at`` and ``delay`` are given.
        TooLarge: the value is too large.
    """
    if insert.at is not None and insert.delay_ms is not None:
        raise InvalidRequest("at most one of at and delay can be given")
    value, value_b64 = encode_value(insert.value, value_bytes_max)
    delay_ms, expires_ms, keep_ms = insert.delay_ms, insert.expires_ms, insert.keep_ms
    # None means the default, also in the fields whose type does not allow None, because callers may be untyped.
    return documents.Insert(
        queue=insert.queue,
        id=UNSET if insert.id is None else insert.id,
        at=UNSET if insert.at is None else insert.at,
        delay_ms=UNSET if delay_ms is None else delay_ms,
        value=value,
        value_b64=value_b64,
        attempt=0 if insert.attempt is None else insert.attempt,
        priority=0 if insert.priority is None else insert.priority,
        err="" if insert.err is None else insert.err,
        after=list(insert.after),
        group="" if insert.group is None else insert.group,
        expires_ms=UNSET if expires_ms is None else expires_ms,
        keep_ms=UNSET if keep_ms is None else keep_ms,
    )


def check_unique_ids(inserts: Sequence[documents.Insert]) -> None:
    """Check that no two inserts have the same id.

    Raises:
        InvalidRequest: an id occurs twice.
    """
    seen = set[str]()
    for insert in inserts:
        if insert.id in seen:
            raise InvalidRequest(f"two of the new tasks have the id {insert.id}")
        if insert.id is not UNSET:
            seen.add(insert.id)


def change_document(change: Change, value_bytes_max: int) -> documents.Change:
    """Return the wire document for a change of a task.

    Raises:
        InvalidRequest: the value cannot be encoded, or more than one of ``at``, ``delay`` and ``lease`` is given.
        TooLarge: the value is too large.
    """
    arrivals = (change.at, change.delay_ms, change.lease_ms)
    if sum(ms is not None for ms in arrivals) > 1:
        raise InvalidRequest("at most one of at, delay and lease can be given")
    value, value_b64 = (
        (UNSET, UNSET) if change.value is UNSET else encode_value(change.value, value_bytes_max)
    )
    return documents.Change(
        id=change.id,
        version=change.version,
        queue=UNSET if change.queue is None else change.queue,
        at=UNSET if change.at is None else change.at,
        delay_ms=UNSET if change.delay_ms is None else change.delay_ms,
        lease_ms=UNSET if change.lease_ms is None else change.lease_ms,
        value=value,
        value_b64=value_b64,
        attempt=UNSET if change.attempt is None else change.attempt,
        priority=UNSET if change.priority is None else change.priority,
        err=UNSET if change.err is None else change.err,
        reset_claims=change.reset_claims,
        after=list(change.after),
    )
