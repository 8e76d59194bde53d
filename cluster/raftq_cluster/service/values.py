"""Turn the values in documents into the bytes that are stored, and check the sizes of values and error texts."""

from typing import TypeVar

from msgspec import Raw, UnsetType

from raftq.wire.formats import Format, MalformedError, value_to_json
from raftq_cluster.core import operations as op
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.refusals import Refusal, over_limit

T = TypeVar("T")


def none_if_unset(value: T | UnsetType) -> T | None:
    """Return the value of a document's field, or None if the field is unset."""
    return None if isinstance(value, UnsetType) else value


def check_value(value: bytes, limits: Limits, path: str = "", field: str = "") -> None:
    """Refuse a value that is too large. ``path + field`` is its location in the request, for the error.

    Raises:
        Refusal: ``too_large``, naming the limit.
    """
    if len(value) > limits.value_bytes_max:
        raise over_limit(
            "too_large",
            f"the value has {len(value)} bytes",
            "value_bytes_max",
            limits.value_bytes_max,
            path + field,
        )


def value_of(
    value: Raw | UnsetType,
    value_b64: bytes | UnsetType,
    path: str,
    limits: Limits,
    fmt: Format,
) -> tuple[bytes | None, int]:
    """Return the bytes to store (None if no value was given) and their kind, JSON or BYTES.

    Raises:
        Refusal: ``invalid``, ``too_large``.
    """
    if not isinstance(value_b64, UnsetType):
        if not isinstance(value, UnsetType):
            raise Refusal("invalid", "value and value_b64 exclude each other", field=path)
        check_value(value_b64, limits, path, ".value_b64")
        return value_b64, op.BYTES
    if isinstance(value, UnsetType):
        return None, op.JSON
    try:
        text = value_to_json(value, fmt)
    except MalformedError as error:
        raise Refusal("invalid", str(error), field=f"{path}.value") from None
    check_value(text, limits, path, ".value")
    return text, op.JSON


def check_err(err: str, limits: Limits, path: str = "") -> None:
    """Refuse an error text that is too long. ``path`` locates its task in the request. Raises as :func:`check_value`."""
    # A character has at most 4 bytes, so a short text need not be encoded.
    if len(err) * 4 > limits.err_bytes_max and len(err.encode()) > limits.err_bytes_max:
        what, field = "the error text is too long", f"{path}.err".removeprefix(".")
        raise over_limit("too_large", what, "err_bytes_max", limits.err_bytes_max, field)
