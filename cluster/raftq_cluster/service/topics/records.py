"""The function records of topics. A record gives the messages an order and a history, and lists the topic.

The relay writes one for a topic that no worker has declared, and renews it daily while the topic has messages. It is
deleted when the history no longer has any of them.
"""

from typing import Final

from raftq.wire.durations import DAY_MS
from raftq.wire.history import DEFAULT_HISTORY_MS
from raftq.wire.jobs import record_id
from raftq.wire.names import FUNCTIONS_SUFFIX
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import DocRow
from raftq_cluster.core.queries import Docs

_VALUE: Final = b'{"external":true}'
_RENEW_MS: Final = DAY_MS


def record_query(topic: str) -> Docs:
    """Return the query for a topic's record."""
    path, _, name = topic.rpartition("/")
    return Docs(path + FUNCTIONS_SUFFIX, (), name, "", "", 1, omit_values=False)


def declaration(topic: str, record: DocRow | None, now_ms: int) -> op.DocParts | None:
    """Return the write that inserts or renews a topic's record, or None if none is due."""
    if record is None:
        path, _, name = topic.rpartition("/")
        insert = op.DocInsert(path + FUNCTIONS_SUFFIX, name, "", record_id(name), value=_VALUE)
        return op.DocParts(inserts=[insert])
    if record.value == _VALUE and record.modified <= now_ms - _RENEW_MS:
        change = op.DocChange(record.namespace, record.id, record.version, value=_VALUE)
        return op.DocParts(changes=[change])
    return None


def is_outdated(record: DocRow, history_ms: int | None, now_ms: int) -> bool:
    """Return whether the relay has written a record, and all messages since have left the history."""
    kept_ms = DEFAULT_HISTORY_MS if history_ms is None else history_ms
    return record.value == _VALUE and record.modified + _RENEW_MS + kept_ms < now_ms
