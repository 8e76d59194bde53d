"""The reply to a modification describes each inserted task, also when its neighbours are almost equal."""

from typing import Any

import pytest

from raftq_cluster.core.field_types import JOB, with_fields
from raftq_cluster.core.operations import JSON
from raftq_cluster.core.outcomes import Modified, TaskRow
from raftq_cluster.core.tables.stored_outcomes import pack_outcome, unpack_outcome
from raftq_cluster.service.protocol.responses import render_modify, task_document

ROW = TaskRow("a", 0, "/mail", 5, b"1", JSON, "", 0, 0, 0, "", 5, 5, 0)


@pytest.mark.parametrize(
    "fields",
    [
        {"value": b"2"},
        {"version": 3},
        {"queue": "/other"},
        {"at": 9},
        {"priority": 1},
        {"after": "x y"},
        {"kind": JOB},
        {"optional": with_fields((), key="order-1", duplicate=True)},
    ],
    ids=lambda fields: next(iter(fields)),
)
def test_reply_and_its_replay_have_each_task_with_its_own_fields(fields: dict[str, Any]) -> None:
    other = ROW._replace(**fields)
    rows = [row._replace(id=f"t{n}") for n, row in enumerate([ROW, ROW, other, other, ROW])]
    expected = [task_document(row, with_value=False) for row in rows]
    modified = Modified(tuple(rows), ())
    kind, packed, _ = pack_outcome(modified)

    assert render_modify(1, modified).inserted == expected
    assert render_modify(1, unpack_outcome(kind, packed)).inserted == expected
