"""A page of the list of workflows costs the same however many there are. ``scripts/bench workflow-list`` times it."""

import asyncio
import sys
from typing import Any

import pytest
from tests.support.state_machine.task_table import change, claim, modify

from raftq.wire.workflows import WorkflowsRequest
from raftq_cluster.apis.workflows import listing
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import WORKFLOW
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio

SIGNAL, TIMER = b'{"signals":["approval"]}', b'{"until":1}'


async def add_waiting(service: Service, numbers: range, one_in: int) -> None:
    inserts = [op.Insert("/shop/order", f"{number:05}", kind=WORKFLOW) for number in numbers]
    _, (_, claimed) = await service.run(
        [modify(inserts=inserts), claim("/shop/order", limit=len(inserts))]
    )
    changes = [
        change(row, arrival=op.DELAY, ms=3_600_000)._replace(
            options=op.ChangeOptions(
                seen=0, suspend=True, status=TIMER if int(row.id) % one_in else SIGNAL
            )
        )
        for row in claimed.tasks
    ]
    await service.run([modify(changes=changes)])


async def calls_for(service: Service, request: WorkflowsRequest) -> tuple[int, int]:
    """Return the length of a page, and the number of calls that its own task makes in the node's code."""
    await listing.page(service, request)  # the first one opens the history
    calls: list[str] = []
    own = asyncio.current_task()

    def count(frame: Any, event: str, _: object) -> None:
        if "raftq_cluster" in frame.f_code.co_filename and asyncio.current_task() is own:
            calls.append(event)

    sys.setprofile(count)
    try:
        _, page = await listing.page(service, request)
    finally:
        sys.setprofile(None)
    return len(page.workflows), len(calls)


@pytest.mark.parametrize(
    ("fields", "one_in", "rows"),
    [
        ({}, 10, 10),
        ({"signal": "*"}, 10, 10),
        ({"signal": "*"}, 10_000, 1),
        ({"state": "failed"}, 10, 0),
    ],
)
async def test_page_takes_no_more_work_with_ten_times_the_workflows(fields, one_in, rows):
    service = Service(MemoryBackend(seed=1))
    await service.start()
    costs = []
    for numbers in (range(150), range(150, 1_500)):
        await add_waiting(service, numbers, one_in)
        costs.append(await calls_for(service, WorkflowsRequest(limit=10, **fields)))
    await service.stop()
    (few_rows, few_calls), (many_rows, many_calls) = costs
    assert few_rows == many_rows == rows
    assert many_calls <= 1.5 * few_calls
