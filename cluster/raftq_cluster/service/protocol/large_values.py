"""Decode, build and render documents with large values in a thread, so that they do not block the event loop.

Copying a value of 16 MB takes about 20 ms, and a request makes several copies. If a thread makes them, the event loop
can run between the copies.
"""

from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any, Final, NamedTuple, TypeVar

from msgspec import Raw, Struct, defstruct
from msgspec.structs import astuple

from raftq.wire.documents import ModifyRequest
from raftq.wire.sizes import LARGE_BYTES
from raftq_cluster.backends.api import UNKNOWN
from raftq_cluster.core.field_types import content_bytes
from raftq_cluster.core.outcomes import Claimed, NotDone, Outcome
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.ids import id_source
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.protocol.decoding import decode_request
from raftq_cluster.service.quotas.tenants import Reservation
from raftq_cluster.service.refusals import over_limit, refusal_of

T = TypeVar("T")

# ``_VALUE_FIELDS`` names the fields that can hold large data. ``_PART_LISTS`` names the lists in a request whose items
# can have those fields.
_VALUE_FIELDS: Final = ("value", "value_b64", "job_header", "result")
_PART_LISTS: Final = (
    "inserts", "changes", "deletes", "completions", "appends", "doc_inserts", "doc_changes",
)  # fmt: skip
# ``max_envelope_bytes`` limits the size of a request without its values. Values are measured and subtracted only for
# the first ``_COUNTED_PARTS`` items of each list. Later items count against the limit with their full size.
_COUNTED_PARTS: Final = 1_000

NO_ROOM: Final = NotDone(
    UNKNOWN,
    "too many responses have not been read yet (max_sending_bytes): retry the claim with its idempotency key",
)
"""The error that replaces a large response to a claim, if the client's token has too many unread responses.

The response is dropped rather than delayed, because a delayed response would keep its values in memory.
"""


class _Builder(NamedTuple):
    """Stands in for the service when operations are built in a thread. Implements ``requests.Builder``.

    It has its own id generator and a fixed time, because the service's generator and clock are not thread-safe.
    """

    limits: Limits
    new_id: Callable[[], str]
    now_ms: Callable[[], int]


async def decode_large(service: ServiceApi, body: bytes, type_: type[T]) -> T:
    """Decode a large request.

    Raises:
        Refusal: ``bad_request`` if ``body`` cannot be parsed. ``invalid`` if a field is invalid. ``too_large`` if a
            field exceeds its limit, or if the request exceeds ``max_envelope_bytes`` even without its values.
    """
    run = partial(_decode, body, type_, service.limits)
    return await service.quotas.thread_scheduler.run(service.tenant, run)


def _decode(body: bytes, type_: type[T], limits: Limits) -> T:
    """Decode a request. Refuse it if its envelope (everything except the values) exceeds ``max_envelope_bytes``.

    The check comes first because millions of small items would take seconds and gigabytes to decode.
    """
    if len(body) > limits.max_envelope_bytes:
        outline = decode_request(body, _outline_type(), limits)
        if (size_bytes := len(body) - _value_bytes(outline)) > limits.max_envelope_bytes:
            what = f"the request has {size_bytes} bytes besides its values"
            raise over_limit("too_large", what, "max_envelope_bytes", limits.max_envelope_bytes)
    return decode_request(body, type_, limits)


@cache
def _outline_type() -> Any:
    """Return a type that decodes only the values of a request, as ``Raw``, so that they can be measured cheaply."""
    part: Any = defstruct("Part", [(name, Raw, Raw()) for name in _VALUE_FIELDS])
    # Decode each list as an array-like struct with a fixed number of fields. msgspec skips any further items, whereas a
    # list would allocate all of them.
    items: list[Any] = [(f"item{number}", part, None) for number in range(_COUNTED_PARTS)]
    parts = defstruct("Parts", items, array_like=True)
    fields: list[Any] = [("arguments", Raw, Raw()), ("job_header", Raw, Raw())]
    fields += [(name, parts, None) for name in _PART_LISTS]
    inner = defstruct("Inner", fields)
    return defstruct("Request", [*fields, ("modify", inner, None), ("start", inner, None)])


def _value_bytes(outline: Struct | Raw | None) -> int:
    if isinstance(outline, Struct):
        return sum([_value_bytes(field) for field in astuple(outline) if field is not None])
    return len(outline or b"")


def has_large_values(document: ModifyRequest) -> bool:
    """Return whether the values in a modification's inserts and changes exceed ``LARGE_BYTES`` in total."""
    parts: list[Any] = [*document.inserts, *document.changes]
    sizes = [len(part.value or b"") + len(part.job_header or b"") for part in parts]
    return (
        sum(sizes) + sum([len(change.result or b"") for change in document.changes]) > LARGE_BYTES
    )


async def build(
    service: ServiceApi,
    function: Callable[[Any, Any], T],
    document: object,
    *,
    is_large: bool,
) -> T:
    """Call ``function`` to convert a request document to operations. For a large request, call it in a thread."""
    if not is_large:
        return function(service, document)
    now_ms = service.now_ms()
    run = partial(function, _Builder(service.limits, id_source(), lambda: now_ms), document)
    return await service.quotas.thread_scheduler.run(service.tenant, run)


def claimed_bytes(outcomes: Sequence[Outcome]) -> int:
    """Return the total size of the data of all tasks that were claimed in ``outcomes``."""
    size_bytes = 0
    for outcome in outcomes:
        if isinstance(outcome, Claimed):
            for row in outcome.tasks:
                size_bytes += len(row.value) + (content_bytes(row.optional) if row.optional else 0)
    return size_bytes


async def render(service: ServiceApi, outcomes: Sequence[Outcome], function: Callable[[], T]) -> T:
    """Call ``function``, which converts ``outcomes`` to a response.

    If the outcomes include claimed tasks with large values, call the function in a thread. While it runs, these values
    count against the tenant's quota for unread responses.

    Raises:
        Refusal: ``outcome_unknown`` if that quota is used up (``NO_ROOM``), or any refusal that ``function`` raises.
    """
    if (size_bytes := claimed_bytes(outcomes)) <= LARGE_BYTES:
        return function()
    if not service.quotas.unread.has_capacity(service.tenant):
        raise refusal_of(NO_ROOM)
    unread = Reservation(service.quotas.unread, service.tenant)
    unread.set(size_bytes)
    try:
        return await service.quotas.thread_scheduler.run(service.tenant, function)
    finally:
        unread.release()
