"""Check names of queues, ids and claimants, once for all protocols: printable, without spaces, short.

Names cannot contain a space, a line feed or a NUL, because the text protocol could not send them in its replies. The
keys of docs have a rule of their own.
"""

from functools import lru_cache
from typing import Final

from raftq.wire.documents import MAX_TASK_KEY_BYTES
from raftq.wire.jobs import key_prefix_error
from raftq.wire.names import MAX_GROUP_BYTES, MAX_QUEUE_BYTES
from raftq_cluster.service.refusals import Refusal, over_limit

_CACHED: Final = 4_096  # size of the caches of valid names; clients mostly repeat a few names
MAX_ID_BYTES: Final = 64
MAX_CLAIMANT_BYTES: Final = 64
MAX_KEY_BYTES: Final = 128
MAX_NAMESPACE_BYTES: Final = 1_024  # the same limit as in EntroQ
MAX_DOC_KEY_BYTES: Final = 256


@lru_cache(_CACHED)
def check_queue(name: str, field: str = "queue") -> None:
    """Validate a queue name. ``field`` is its location in the request, for the error.

    Raises:
        Refusal: ``invalid`` if the name is empty, or contains a space or an unprintable character; ``too_large`` if the
            name is too long. Both errors name ``field``, and ``too_large`` also names the limit.
    """
    _check(name, "a queue's name", field, MAX_QUEUE_BYTES, "max_queue_name_bytes")


@lru_cache(_CACHED)
def check_claimant(name: str, field: str = "claimant") -> None:
    """Validate a claimant. Raises as :func:`check_queue`."""
    _check(name, "a claimant", field, MAX_CLAIMANT_BYTES, "max_claimant_bytes")


def check_id(id_: str, field: str = "id") -> None:
    """Validate a task id. Raises as :func:`check_queue`."""
    _check(id_, "an id", field, MAX_ID_BYTES, "max_id_bytes")


def check_new_id(id_: str) -> None:
    """Validate the id of a new task, which must also work in the path of a URL. Raises as :func:`check_queue`."""
    check_id(id_)
    if id_ in {".", ".."}:
        raise Refusal("invalid", "an id cannot be . or .., which URL parsers remove", field="id")


def check_ids(ids: list[str], path: str) -> None:
    """Validate the ids that were taken from the request's list at ``path``. Raises as :func:`check_queue`."""
    for position, id_ in enumerate(ids):
        try:
            check_id(id_)
        # Repeat the failed check, so that its error names the id's position in the list. Formatting that position for
        # every valid id would be too slow.
        except Refusal:
            check_id(id_, f"{path}[{position}].id")


def check_group(name: str, field: str = "group") -> None:
    """Validate a group name; "" means no group. Raises as :func:`check_queue`."""
    if name:
        _check(name, "a group's name", field, MAX_GROUP_BYTES, "max_group_bytes")


def check_task_key(key: str, field: str = "key") -> None:
    """Refuse the key of a task if it is too long. It can contain any characters. Raises as :func:`check_queue`."""
    if key and (size_bytes := len(key.encode())) > MAX_TASK_KEY_BYTES:
        what = f"the key has {size_bytes} bytes"
        raise over_limit("too_large", what, "max_task_key_bytes", MAX_TASK_KEY_BYTES, field)


def check_key_prefix(prefix: str) -> None:
    """Refuse a ``key_prefix`` filter as ``invalid`` if it is too long to match.

    Only the beginning of a long key is stored, so a longer prefix cannot be compared with it.
    """
    if error := key_prefix_error(prefix):
        raise Refusal("invalid", error, field="key_prefix")


def check_key(key: str, field: str = "idempotency_key") -> None:
    """Validate an idempotency key; "" means no key. Raises as :func:`check_queue`."""
    if key:
        _check(key, "an idempotency key", field, MAX_KEY_BYTES, "max_key_bytes")


@lru_cache(_CACHED)
def check_namespace(name: str, field: str = "namespace") -> None:
    """Validate a namespace of docs. Raises as :func:`check_queue`."""
    _check(name, "a namespace", field, MAX_NAMESPACE_BYTES, "max_namespace_bytes")


def check_doc_key(key: str, field: str = "key") -> None:
    """Validate the key of a doc, which may be empty and may contain spaces. Raises as :func:`check_queue`."""
    if "\0" in key:
        raise Refusal("invalid", "a doc's key has a NUL", field=field)
    size = len(key) if key.isascii() else len(key.encode())
    if size > MAX_DOC_KEY_BYTES:
        what = f"a doc's key has {size} bytes"
        raise over_limit("too_large", what, "max_doc_key_bytes", MAX_DOC_KEY_BYTES, field)


def _check(name: str, what: str, field: str, max_bytes: int, limit_name: str) -> None:
    if not name:
        raise Refusal("invalid", f"{what} cannot be empty", field=field)
    # This also rejects lone surrogates, so ``name.encode()`` below cannot fail.
    if not name.isprintable() or " " in name:
        raise Refusal("invalid", f"{what} has a space or a control character", field=field)
    size = len(name) if name.isascii() else len(name.encode())
    if size > max_bytes:
        raise over_limit("too_large", f"{what} has {size} bytes", limit_name, max_bytes, field)
