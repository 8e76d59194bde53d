"""A job that finishes in a full store loses its value and its logs, and so needs no room for its last entry."""

from typing import Any

import pytest
from tests.support.state_machine.workflow_table import (
    QUEUE,
    WorkflowTable,
    changing,
    fields_of,
    request,
)

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import JOB, OptionalFields
from raftq_cluster.core.handlers.guards.growth import TASK_BYTES
from raftq_cluster.core.request_header import Ceilings, StoreLimit

LARGE = b'"%b"' % (b"x" * 9_998)
FULL = op.RequestHeader(ceilings=Ceilings(limits=[StoreLimit("max_stored_bytes", 1, "", 0, 0)]))


def finish(table: WorkflowTable, row: Any) -> None:
    end = changing(row, arrival=op.DELAY, completes=True, result=b'{"value":7}')
    table.accepted(table.appending(row)._replace(value=LARGE), end, header=FULL)


def test_completion_in_a_full_store_keeps_only_the_key_and_the_result() -> None:
    table = WorkflowTable()
    finish(table, table.started(value=LARGE, optional=OptionalFields(keep_ms=1_000, key="k")))
    row = table.task("flow")
    fields = fields_of(row)
    assert (row.value, fields.pruned, fields.key, fields.result) == (
        b"null",
        True,
        "k",
        b'{"value":7}',
    )
    assert table.machine.growth(request()).store_bytes < TASK_BYTES + 100
    assert "has dropped its arguments" in table.send(changing(row, queue=QUEUE)).detail


@pytest.mark.parametrize("keep_ms", [0, 1_000])
def test_growth_of_a_pruned_job_frees_its_value_only_once(keep_ms: int) -> None:
    table = WorkflowTable()
    table.insert(QUEUE, kind=JOB, value=LARGE, optional=OptionalFields(keep_ms=keep_ms))
    end = changing(table.claim_one(QUEUE), arrival=op.DELAY, completes=True)
    growth = table.machine.growth(request(end, header=FULL))
    table.accepted(end, header=FULL)
    left_bytes = table.machine.growth(request()).store_bytes
    assert growth.store_bytes + growth.by_prefix["app"].added_bytes == left_bytes
