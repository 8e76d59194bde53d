"""Clients of other queues see workflows and their children as plain tasks, and cannot skip a workflow's undos."""

from typing import Any

import pytest
from tests.support.in_process import text_node
from tests.support.in_process.http_node import serving
from tests.support.protocols.entroq_peer import entroq, task_id
from tests.support.protocols.sqs_peer import ask
from tests.support.state_machine.task_table import claim
from tests.support.state_machine.workflow_table import request, suspending

from raftq_cluster.core import log_records, queries
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Modified

pytestmark = pytest.mark.asyncio
ADVICE = "raftq cancel flow"
SQS_JOBS = {"QueueUrl": "jobs"}


async def run(node, operation) -> Any:
    _, (outcome,) = await node.service.run([operation])
    return outcome


async def suspend(node, queue: str, child_queue: str = "") -> None:
    """Store the workflow "flow" with the serial 1, which waits for a signal or for the child "child"."""
    await run(node, request(op.Insert(queue, "flow", serial=True)))
    (row,) = (await run(node, claim(queue))).tasks
    child = op.Insert(child_queue, "child", value=b"1", options=op.InsertOptions(parent="flow"))
    parts = [op.Append("flow", 1, 0, b"1"), suspending(row), *([child] if child_queue else [])]
    assert isinstance(await run(node, request(*parts)), Modified)


async def outcomes(node) -> list[tuple[str, bytes]]:
    """Return the reason code and the result of each record in the workflow's inbox."""
    logs = (await node.service.read(queries.Logs("flow", inbox=0))).value
    return [(record.reason_code, record.value) for record in log_records.records_of(logs.inbox)]


@pytest.mark.parametrize("protocol", [1, 2])
async def test_entroq_sees_a_delayed_task_that_it_cannot_delete_or_move(protocol):
    async with serving() as node, entroq(node, protocol) as eq:
        await suspend(node, "/flows")
        (task,) = await eq.tasks(queue="/flows")
        assert await eq.try_claim("/flows") is None
        assert ADVICE in await eq.invalid(deletes=[task_id(task)])
        assert ADVICE in await eq.invalid(changes=[eq.change(task, queue="/elsewhere")])
        assert await eq.tasks(queue="/flows") == [task]


async def test_entroq_completes_a_child_without_a_result():
    async with serving() as node, entroq(node) as eq:
        await suspend(node, "/flows", "/jobs")
        await eq.modify(deletes=[task_id(await eq.try_claim("/jobs"))])
        assert await outcomes(node) == [("", b"")]
        assert (await eq.try_claim("/flows"))["id"] == "flow"


async def test_taskq_acknowledges_a_child_but_no_workflow():
    async with serving() as node, node.peer() as peer:
        await suspend(node, "flows", "jobs")
        refused = await peer.ask("DELETE", "/apps/taskq/flows/tasks/1")
        assert (refused.status, ADVICE in refused.body.decode()) == (400, True)
        await peer.ask("POST", "/apps/taskq/jobs/tasks/deque")
        await peer.ask("DELETE", "/apps/taskq/jobs/tasks/1")
        assert await outcomes(node) == [("", b"")]


async def test_text_protocol_acknowledges_no_workflow():
    async with text_node.serving() as node, node.peer() as peer:
        await suspend(node, "flows")
        await peer.send(b"1 ack flows 1\n")
        line = (await peer.line()).decode()
        assert line.startswith("1 error ")
        assert ADVICE in line


async def test_sqs_completes_a_child_without_a_result():
    async with serving() as node, node.peer() as peer:
        await ask(peer, "CreateQueue", {"QueueName": "jobs"})
        await suspend(node, "/flows", "/sqs/jobs")
        (message,) = (await ask(peer, "ReceiveMessage", SQS_JOBS)).document()["Messages"]
        await ask(peer, "DeleteMessage", SQS_JOBS | {"ReceiptHandle": message["ReceiptHandle"]})
        assert await outcomes(node) == [("", b"")]


async def test_sqs_purge_deletes_a_workflow_and_reports_a_child_as_deleted():
    async with serving() as node, node.peer() as peer:
        for name in ("flows", "jobs"):
            await ask(peer, "CreateQueue", {"QueueName": name})
        await suspend(node, "/sqs/flows", "/sqs/jobs")
        await ask(peer, "ReceiveMessage", SQS_JOBS)
        await ask(peer, "PurgeQueue", SQS_JOBS)
        assert await outcomes(node) == [("deleted", b"")]
        assert (await ask(peer, "PurgeQueue", {"QueueUrl": "flows"})).status == 200
        assert node.service.load().tasks == 0


async def test_sqs_cannot_delete_a_workflow_that_it_has_released():
    async with serving() as node, node.peer() as peer:
        await ask(peer, "CreateQueue", {"QueueName": "jobs"})
        await suspend(node, "/sqs/jobs")
        await run(node, request(op.Post("flow", name="wake")))
        (message,) = (await ask(peer, "ReceiveMessage", SQS_JOBS)).document()["Messages"]
        handle = SQS_JOBS | {"ReceiptHandle": message["ReceiptHandle"]}
        await ask(peer, "ChangeMessageVisibility", handle | {"VisibilityTimeout": 0})
        refused = await ask(peer, "DeleteMessage", handle)
        assert (refused.status, ADVICE in refused.document()["message"]) == (400, True)
