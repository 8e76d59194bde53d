"""Decode the JSON of a request. Pure.

Building 300,000 inserts holds Python's global lock for half a second, also in a thread, and can cost a leader its
leadership. So the parts of a request are counted first, which takes a fiftieth of that time.
"""

from functools import cache
from typing import Any, TypeVar, get_origin

from msgspec import Struct, defstruct
from msgspec.structs import astuple, fields

from raftq.wire.documents import ModifyRequest
from raftq.wire.formats import MalformedError, decode
from raftq.wire.raw_values import with_raw_values
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.refusals import over_limit, refusal_of_document

T = TypeVar("T")


class SkippedPart(Struct, gc=False):
    """An object whose fields are not decoded."""


def decode_request(body: bytes, type_: type[T], limits: Limits) -> T:
    """Decode a request, apart from its values.

    Raises:
        Refusal: ``bad_request`` if the body cannot be parsed, ``invalid`` if a field is invalid, or ``too_large`` if it
            exceeds a limit.
    """
    maximum = limits.max_operations
    try:
        # Each part is an object, so most requests are too short to have too many.
        if len(body) > 2 * maximum and body.count(b"{") > maximum:
            parts_type = _parts_type(type_)  # type: ignore[arg-type]
            if parts_type and (parts := _count(decode(body, parts_type))) > maximum:
                raise over_limit("too_large", f"{parts} parts", "max_operations", maximum)
        return decode(body, with_raw_values(type_))
    except MalformedError as error:
        raise refusal_of_document(error) from None


@cache
def _parts_type(request: Any) -> Any:
    """Return a type that has only the lists of a request's modification, or None if the request has none."""
    if request is ModifyRequest:
        lists = [field.name for field in fields(request) if get_origin(field.type) is list]
        return defstruct("Parts", [(name, list[SkippedPart], []) for name in lists])
    inner = [
        (field.name, _parts_type(field.type))
        for field in fields(request)
        if field.type is ModifyRequest
    ]
    return defstruct("Request", inner) if inner else None


def _count(parts: Struct | list[SkippedPart]) -> int:
    return len(parts) if isinstance(parts, list) else sum(map(_count, astuple(parts)))
