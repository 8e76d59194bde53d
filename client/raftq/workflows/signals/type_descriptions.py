"""Describe the types of the signals that a workflow waits for. No I/O.

The descriptions tell a sender, such as the dashboard's approval dialog, what kind of value to send.
"""

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final

import msgspec

from raftq.jobs.schemas import Schemas
from raftq.wire.journal.entries import SignalType

# A workflow's status describes the types of at most this many awaited signals.
MAX_TYPES: Final = 10
# The limit on the total size of the signal schemas in a workflow's status. The limit is low, because each waiting
# workflow stores its own copy of the schemas.
MAX_SCHEMA_BYTES: Final = 4_096
_MAX_NAME_CHARS: Final = 100
_QUALIFIER: Final = re.compile(r"""('[^']*'|"[^"]*")|[\w<>.]+\.(?=[A-Za-z_])""")


def name_of_type(type_: Any) -> str:
    """Return a type as it is written in Python, without modules: ``list[Decision] | None``."""
    text = type_.__name__ if isinstance(type_, type) else _QUALIFIER.sub(r"\1", repr(type_))
    return text[:_MAX_NAME_CHARS]


def describe_types(types: Mapping[str, Any]) -> dict[str, SignalType]:
    """Describe up to ``MAX_TYPES`` signal types, skipping ``Any`` and ``object``. Oversized schemas are omitted."""
    described = dict[str, SignalType]()
    room_bytes = MAX_SCHEMA_BYTES
    for name, type_ in [item for item in types.items() if item[1] not in (Any, object)][:MAX_TYPES]:
        try:
            schema = _schema_of(type_)
        except Exception:  # noqa: BLE001 - a type's own code can raise anything, and a schema is only a hint
            schema = b"null"
        fits = len(schema) <= room_bytes
        room_bytes -= len(schema) if fits else 0
        described[name] = SignalType(
            name_of_type(type_), msgspec.json.decode(schema) if fits else None
        )
    return described


@lru_cache(256)
def _schema_of(type_: Any) -> bytes:
    return msgspec.json.encode(Schemas().of_signal(type_))
