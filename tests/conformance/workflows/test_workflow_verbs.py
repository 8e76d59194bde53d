"""The verbs of workflows: on a Raft node, on PostgreSQL, and through another shard. Workers and clients have tokens."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import pytest_asyncio
from msgspec import convert
from tests.support.client.workers import serving, until
from tests.support.in_process.backend_subjects import NodeOverPostgres
from tests.support.in_process.shard_pair import client_of, joined_shards
from tests.support.postgres.server import fresh_schema, shared_server
from tests.support.virtual.disk import VirtualDisk
from tests.support.virtual.raft_node import RaftNode

import raftq
from raftq_cluster.auth.tokens import Principal, parse_grants
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.service.access.authorization import AuthorizedService
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import Service
from raftq_cluster.service.verbs import VERBS, call

pytestmark = pytest.mark.asyncio

ORDER = "/mail/order"


@asynccontextmanager
async def started(backend: Any) -> AsyncIterator[Service]:
    service = Service(backend)
    await service.start()
    try:
        yield service
    finally:
        await service.stop()


@asynccontextmanager
async def raft() -> AsyncIterator[Service]:
    async with started(RaftNode(VirtualDisk()).backend) as service:
        yield service


@asynccontextmanager
async def postgres() -> AsyncIterator[Service]:
    async with (
        fresh_schema(shared_server()) as database,
        started(NodeOverPostgres(shared_server(), database).backend) as service,
    ):
        yield service


@asynccontextmanager
async def other_shard() -> AsyncIterator[Service]:
    async with joined_shards(mail="mail") as shards:
        yield shards["main"]


@pytest_asyncio.fixture
async def service() -> AsyncIterator[Service]:
    async with started(MemoryBackend(seed=1)) as made:
        yield made


def token(service: Service, name: str, *grants: str) -> Any:
    return AuthorizedService(service, Principal(name, parse_grants(grants)))


async def ask(service: Any, verb: str, **fields: Any) -> Any:
    return (await call(service, VERBS[verb], convert(fields, VERBS[verb].request), "json"))[1]


async def code_of(service: Any, verb: str, **fields: Any) -> str:
    with pytest.raises(Refusal) as caught:
        await ask(service, verb, **fields)
    return caught.value.code


def shop(refunds: list[str]) -> raftq.App:
    app = raftq.App("/mail")

    async def charge(number: int) -> str:
        return f"receipt {number}"

    async def refund(receipt: str) -> None:
        refunds.append(receipt)

    @app.workflow
    async def order(flow, number: int) -> Any:
        await flow.options(undo=refund).step(charge, number)
        return await flow.receive("approved" if number % 2 else "paid")

    return app


@pytest.mark.parametrize("site", [raft, postgres, other_shard])
async def test_workflow_verbs_start_signal_cancel_and_read(site):
    refunds: list[str] = []
    async with site() as node, client_of(token(node, "w", "all:/mail/*")) as client:
        starter, reader = token(node, "s", f"insert:{ORDER}"), token(node, "r", f"read:{ORDER}")
        approver = token(node, "ada", f"signal:{ORDER}:approved")
        start = {"workflow": ORDER, "key": "7", "arguments": {"number": 7}}
        first, again = [await ask(starter, "start_workflow", **start) for _ in range(2)]
        assert (first.duplicate, again.duplicate, again.id) == (False, True, first.id)
        other = await ask(starter, "start_workflow", workflow=ORDER, arguments={"number": 8})
        signal = {
            "workflow": ORDER,
            "key": "7",
            "name": "approved",
            "value": [1],
            "claimant": "eve",
        }
        cancel = {"id": other.id, "idempotency_key": "c"}
        canceller = token(node, "c", f"change:{ORDER}")

        async with serving(worker := shop(refunds).worker(client=client, concurrency=4)):
            await until(lambda: worker.stats.released == 2)
            (waiting,) = (await ask(reader, "workflows", signal="approved")).workflows
            assert (waiting.id, waiting.arguments) == (first.id, {"number": 7})
            assert (await ask(approver, "signal_workflow", **signal, idempotency_key="s")).accepted
            assert (await ask(canceller, "cancel_workflow", **cancel)).accepted
            await until(lambda: worker.stats.done == 2)

        (done,) = (await ask(reader, "workflows", workflow=ORDER, key="7")).workflows
        assert (done.state, done.result, refunds) == ("finished", [1], ["receipt 8"])
        assert [step.result for step in done.steps] == ["receipt 7"]
        assert [(it.name, it.sender) for it in done.signals] == [("approved", "ada")]
        cancelled = (await ask(reader, "workflows", workflow=ORDER, state="cancelled")).workflows
        assert [it.id for it in cancelled] == [other.id]
        # A retry learns that its first copy has arrived. Any other request is too late.
        assert (await ask(approver, "signal_workflow", **signal, idempotency_key="s")).accepted
        assert not (await ask(approver, "signal_workflow", **signal, idempotency_key="t")).accepted
        assert (await ask(canceller, "cancel_workflow", **cancel)).accepted
        assert not (await ask(canceller, "cancel_workflow", id=other.id)).accepted

        forker = token(node, "f", f"change,insert:{ORDER}")
        fork = {"id": first.id, "step": 1, "idempotency_key": "f"}
        assert await code_of(canceller, "fork_workflow", **fork) == "forbidden"
        (forked,) = {(await ask(forker, "fork_workflow", **fork)).id for _ in range(2)}
        waiting = (await ask(reader, "workflows", workflow=ORDER, state="waiting")).workflows
        assert [(it.id, it.arguments) for it in waiting] == [(forked, {"number": 7})]


async def test_signal_permission_allows_one_signal_and_nothing_else(service):
    id_ = (await ask(service, "start_workflow", workflow=ORDER, key="7")).id
    ada, which = token(service, "ada", f"signal:{ORDER}:approved"), {"workflow": ORDER, "key": "7"}
    assert (await ask(ada, "signal_workflow", id=id_, name="approved")).accepted
    assert await code_of(ada, "signal_workflow", **which, name="paid") == "forbidden"
    assert await code_of(ada, "signal_workflow", id=id_, name="paid") == "task_not_found"
    assert await code_of(ada, "cancel_workflow", id=id_) == "task_not_found"
    for verb in ("start_workflow", "cancel_workflow", "workflows"):
        assert await code_of(ada, verb, **which) == "forbidden"
    assert (await ask(ada, "workflows", id=id_)).workflows == []
    assert (await ask(ada, "workflows")).workflows == []
    # The permission on one function does not reach the workflows of another.
    bob = token(service, "bob", "signal:/mail/own")
    foreign = {"workflow": "/mail/own", "id": id_, "name": "approved"}
    assert await code_of(bob, "signal_workflow", **foreign) == "task_not_found"


async def test_signal_id_cannot_suppress_signal_of_other_name(service):
    id_ = (await ask(service, "start_workflow", workflow=ORDER, arguments={"number": 1})).id
    for name, value in (("paid", 1), ("approved", 2)):
        await ask(service, "signal_workflow", id=id_, name=name, value=value, signal_id="x")
    async with client_of(service) as client, serving(worker := shop([]).worker(client=client)):
        await until(lambda: worker.stats.done == 1)
    assert (await ask(service, "workflows", id=id_)).workflows[0].result == 2


async def test_workflow_verbs_leave_plain_job_alone(service):
    job = {"queue": "/mail/send", "id": "j", "delay_ms": 60_000}
    await ask(service, "modify", inserts=[job])
    assert await code_of(service, "signal_workflow", id="j", name="n") == "task_not_found"
    assert await code_of(service, "cancel_workflow", id="j") == "task_not_found"
    assert (await ask(service, "workflows", workflow="/mail/send")).workflows == []
    assert (await ask(service, "task", id="j")).version == 0


@pytest.mark.parametrize(
    ("verb", "fields", "code"),
    [
        ("start_workflow", {"workflow": f"{ORDER}/err"}, "invalid"),
        ("start_workflow", {"workflow": ORDER, "arguments": {"#": {"parent": "p"}}}, "invalid"),
        ("start_workflow", {"workflow": ORDER, "arguments": {"a": "x" * 2**18}}, "too_large"),
        ("signal_workflow", {"id": "i", "name": "n", "value": "x" * 2**18}, "too_large"),
        ("signal_workflow", {"key": "7", "name": "n"}, "invalid"),
        ("cancel_workflow", {"workflow": ORDER}, "invalid"),
        ("workflows", {"id": "i", "state": "failed"}, "invalid"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_workflow_verb_refuses_bad_request(service, verb, fields, code):
    assert await code_of(service, verb, **fields) == code


async def test_workflows_pages_have_each_match_once(service):
    for number in range(7):
        await ask(service, "start_workflow", workflow=ORDER, arguments={"number": number})
    async with client_of(service) as client, serving(worker := shop([]).worker(client=client)):
        await until(lambda: worker.stats.released == 7)
    for signal, expected in (("", range(7)), ("*", range(7)), ("approved", (1, 3, 5))):
        numbers, cursor = [], ""
        while True:
            page = await ask(service, "workflows", signal=signal, limit=2, cursor=cursor)
            assert len(page.workflows) <= 2
            numbers += [it.arguments["number"] for it in page.workflows]
            if not (cursor := page.next):
                break
        assert sorted(numbers) == list(expected)


async def test_workflows_survives_forged_docs(service):
    id_ = (await ask(service, "start_workflow", workflow=ORDER)).id
    async with client_of(service) as client:
        task = await client.task(id_)
        run, uid = raftq.workflows.store.run_of(task), raftq.workflows.store.uid_of(task)
        forged = [
            raftq.DocInsert(f"{ORDER}/journal", f"{run}/0", {"t": 1, "in": [["done", 9]]}),
            raftq.DocInsert(f"{ORDER}/mail", uid, b"\xff", id=uid),
        ]
        await client.modify(doc_inserts=forged)
        (found,) = await client.workflows(id=id_)
    assert (found.truncated, found.steps, found.waits) == (True, [], None)
