"""Check names of queues, ids and claimants, once for all protocols: printable, without spaces, short.

Names cannot contain a space, a line feed or a NUL, because the text protocol could not send them in its replies. The
keys of docs have a rule of their own.
"""

from functools import lru_cache
from typing import Final

from raftq_cluster.service.refusals import Refusal, over_limit

_CACHED: Final = 4_096  # size of the caches of valid names; clients mostly repeat a few names
ID_BYTES_MAX: Final = 64
CLAIMANT_BYTES_MAX: Final = 64
QUEUE_BYTES_MAX: Final = 256
GROUP_BYTES_MAX: Final = 64
KEY_BYTES_MAX: Final = 128
NAMESPACE_BYTES_MAX: Final = 1_024  # the same limit as in EntroQ
DOC_KEY_BYTES_MAX: Final = 256


@lru_cache(_CACHED)
def check_queue(name: str, field: str = "queue") -> None:
    """Validate a queue name. ``field`` is its location in the request, for the error.

    Raises:
        Refusal: ``invalid``, naming the field; ``too_large``, naming the limit.
    """
    _check(name, "a queue's name", field, QUEUE_BYTES_MAX, "queue_name_bytes_max")


@lru_cache(_CACHED)
def check_claimant(name: str, field: str = "claimant") -> None:
    """Validate a claimant. Raises as :func:`check_queue`."""
    _check(name, "a claimant", field, CLAIMANT_BYTES_MAX, "claimant_bytes_max")


def check_id(id_: str, field: str = "id") -> None:
    """Validate a task id. Raises as :func:`check_queue`."""
    _check(id_, "an id", field, ID_BYTES_MAX, "id_bytes_max")


def check_ids(ids: list[str], path: str) -> None:
    """Validate the ids that were taken from the request's list at ``path``. Raises as :func:`check_queue`."""
    for position, id_ in enumerate(ids):
        try:
            check_id(id_)
        except Refusal:  # raise again with the location, which is too slow to build for every id
            check_id(id_, f"{path}[{position}].id")


def check_group(name: str, field: str = "group") -> None:
    """Validate a group name; "" means no group. Raises as :func:`check_queue`."""
    if name:
        _check(name, "a group's name", field, GROUP_BYTES_MAX, "group_bytes_max")


def check_key(key: str, field: str = "idempotency_key") -> None:
    """Validate an idempotency key; "" means no key. Raises as :func:`check_queue`."""
    if key:
        _check(key, "an idempotency key", field, KEY_BYTES_MAX, "key_bytes_max")


@lru_cache(_CACHED)
def check_namespace(name: str, field: str = "namespace") -> None:
    """Validate a namespace of docs. Raises as :func:`check_queue`."""
    _check(name, "a namespace", field, NAMESPACE_BYTES_MAX, "namespace_bytes_max")


def check_doc_key(key: str, field: str = "key") -> None:
    """Validate the key of a doc, which may be empty and may contain spaces. Raises as :func:`check_queue`."""
    if "\0" in key:
        raise Refusal("invalid", "a doc's key has a NUL", field=field)
    size = len(key) if key.isascii() else len(key.encode())
    if size > DOC_KEY_BYTES_MAX:
        what = f"a doc's key has {size} bytes"
        raise over_limit("too_large", what, "doc_key_bytes_max", DOC_KEY_BYTES_MAX, field)


def _check(name: str, what: str, field: str, bytes_max: int, limit_name: str) -> None:
    if not name:
        raise Refusal("invalid", f"{what} cannot be empty", field=field)
    if not name.isprintable() or " " in name:  # a printable string can always be encoded as UTF-8
        raise Refusal("invalid", f"{what} has a space or a control character", field=field)
    size = len(name) if name.isascii() else len(name.encode())
    if size > bytes_max:
        raise over_limit("too_large", f"{what} has {size} bytes", limit_name, bytes_max, field)
