"""Read function records: the docs in which workers declare their job and workflow functions.

The record of the queue ``APP/NAME`` is the only doc with the key ``NAME`` in the namespace ``APP/raftq-functions``.
``raftq.jobs.scheduling.deploy_sync`` writes it. Any client with access to the namespace can, so no value is an error:
what is missing or invalid has its default.
"""

import json
import re
from typing import Any, Final, NamedTuple

from raftq.wire.names import FUNCTIONS_SUFFIX, POOL_PATTERN, role_of
from raftq_cluster.core.field_types import JOB, WORKFLOW, OptionalFields, OptionalTuple, with_fields

_DAY_MS: Final = 86_400_000
# The same as ``DEFAULT_HISTORY_MS``, ``MAX_HISTORY_MS`` and ``DurationMs`` in ``raftq.wire``.
_DEFAULT_HISTORY_MS: Final = 7 * _DAY_MS
_MAX_HISTORY_MS: Final = 400 * _DAY_MS
_MAX_KEEP_MS: Final = 10 * 365 * _DAY_MS
# Within these limits, no Python version refuses a JSON text for its nesting or the length of a number.
_MAX_BYTES: Final = 2_048
_MAX_CONTAINERS: Final = 16


class Function(NamedTuple):
    """What a record declares."""

    kind: int
    keep_ms: int  # 0 if finished jobs are deleted
    history_ms: int  # 0 if the history is off; the queue's setting overrides it
    pool: str = ""  # the workers that run it, unless they are those of the default pool; only queries read it

    def with_defaults(self, kind: int, optional: OptionalTuple) -> tuple[int, OptionalTuple]:
        """Return the kind and the optional fields of an insert into the function's queue. Its own values win."""
        if self.keep_ms and not OptionalFields(*optional).keep_ms:
            optional = with_fields(optional, keep_ms=self.keep_ms)
        return kind or self.kind, optional


def declared_queue(namespace: str, key: str) -> str:
    """Return the queue whose record a doc set is, or "" if it is none. Only a work queue can be a function's."""
    if not namespace.endswith(FUNCTIONS_SUFFIX) or "/" in key:
        return ""
    queue = f"{namespace.removesuffix(FUNCTIONS_SUFFIX)}/{key}"
    return queue if role_of(queue) == "work" else ""


def function_of(value: bytes) -> Function:
    """Return what the value of a record declares."""
    fields = _fields_of(value)
    pool = fields.get("pool")
    return Function(
        WORKFLOW if fields.get("kind") == "workflow" else JOB,
        _duration_ms(fields.get("keep_ms"), 0, _MAX_KEEP_MS),
        _duration_ms(fields.get("history_ms"), _DEFAULT_HISTORY_MS, _MAX_HISTORY_MS),
        pool if isinstance(pool, str) and re.fullmatch(POOL_PATTERN, pool) else "",
    )


def _fields_of(value: bytes) -> dict[str, Any]:
    if len(value) > _MAX_BYTES or value.count(b"[") + value.count(b"{") > _MAX_CONTAINERS:
        return {}
    try:
        fields = json.loads(value, parse_int=_count)
    except ValueError:
        return {}
    return fields if isinstance(fields, dict) else {}


def _count(digits: str) -> int:
    """Parse an integer. Long ones are cut, because the digits that ``int`` accepts can be configured."""
    return int(digits[:18])


def _duration_ms(field: Any, default_ms: int, max_ms: int) -> int:
    return min(field, max_ms) if type(field) is int and field >= 0 else default_ms
