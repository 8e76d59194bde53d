"""An error is explained by what most of its tasks share and others do not."""

from typing import Any

import pytest
from tests.support.in_process.held_backend import START_MS, HeldBackend
from tests.support.in_process.services import started
from tests.support.state_machine.task_table import change, claim, modify
from tests.support.virtual.disk import VirtualDisk
from tests.support.virtual.raft_node import SPILL_ALL, RaftNode

from raftq.wire.diagnosis import FailureReply, FailureRequest
from raftq_cluster.apis.diagnostics import failure_causes
from raftq_cluster.apis.diagnostics.failure_causes import (
    MAX_VALUE_BYTES,
    explain,
)
from raftq_cluster.apis.diagnostics.problems import find_problems
from raftq_cluster.backends.values import loading
from raftq_cluster.core import operations as op
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio
EVERYONE = "host.1.0123abcd"


async def fail(service: Service, *values: bytes, by: str = EVERYONE, **fields: Any) -> None:
    """Let a task with each of these values fail in the queue a."""
    for value in values:
        id_ = service.new_id()
        await service.run([modify(inserts=[op.Insert("a", id_, value=value, **fields)])])
        change = op.Change(id_, 0, "a/err", op.DELAY, 0, err="boom")
        await service.run([modify(changes=[change], claimant=by)])


async def explained(service: Service) -> FailureReply:
    return (await explain(service, FailureRequest(queue="a")))[1]


async def shared_by(*values: bytes, **fields: Any) -> set[tuple[str, str, str, int, int]]:
    service = Service(HeldBackend())
    await service.start()
    await fail(service, *values, **fields)
    told = await explained(service)
    await service.stop()
    assert len(told.shared) <= failure_causes.MAX_TRAITS
    return {
        (trait.kind, trait.name, trait.value, trait.tasks, trait.of)
        for trait in told.shared
        if trait.value not in {EVERYONE, "host"}
    }


async def test_shared_traits_need_half_of_tasks() -> None:
    values = [b'{"a": 1, "b": true}', b'{"a": 1, "b": false}', b'{"a": 2}', b'{"b": "x"}']
    assert await shared_by(*values) == {("value", "a", "1", 2, 4)}
    assert await shared_by(b"1", b"1", b"1", group="g") == {("group", "", "g", 3, 3)}


async def test_shared_traits_skip_small_samples_and_unusable_values() -> None:
    assert await shared_by(b'{"a": 1}', b'{"a": 1}') == set()
    assert await shared_by(*[b"[1]"] * 3) == set()
    assert await shared_by(*[b'{"a": [1], "b": {}}'] * 3) == set()
    assert await shared_by(*[b'{"a": 1}'] * 3, encoding=op.BYTES) == set()
    assert await shared_by(*[b'{"a": 1%s}' % (b"0" * 400)] * 3) == set()
    assert await shared_by(*[b'{"a": "%s"}' % (b"x" * 201)] * 3) == set()


@pytest.mark.parametrize("filters", [{}, {"group": "g"}])
async def test_explain_samples_all_failed_tasks(
    filters: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The newest tasks share an event, and every fourth one a host. Neither explains the error."""
    monkeypatch.setattr("raftq_cluster.core.tables.containers.sorted_list.MAX_PART", 16)
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    for number in range(200):
        backend.clock_ms += 1
        value = b'{"event": %d, "host": %d, "tls": true}' % (number // 50, number % 4)
        await fail(service, value, group="g")
    _, told = await explain(service, FailureRequest(queue="a", **filters))
    await service.stop()
    assert [(it.name, it.of) for it in told.shared if it.kind == "value"] == [("tls", 50)]


async def test_failure_explains_error_of_retrying_tasks() -> None:
    service = Service(HeldBackend())
    await service.start()
    for number in range(3):
        await service.run([modify(inserts=[op.Insert("a", str(number), value=b'{"to": "ada"}')])])
        (row,) = (await service.run([claim("a", claimant=EVERYONE)]))[1][0].tasks
        retried = change(row, arrival=op.DELAY, ms=60_000, attempt=1, err="boom")
        await service.run([modify(changes=[retried], claimant=EVERYONE)])
    _, told = await explain(service, FailureRequest(queue="a", retried=True))
    assert (told.failure.error, told.failure.origin, told.failure.tasks) == ("boom", "a", 3)
    assert {trait.value for trait in told.shared} == {"ada", EVERYONE}
    await service.stop()


async def test_failure_skips_tasks_with_large_values() -> None:
    service = Service(HeldBackend())
    await service.start()
    await fail(service, b"1", b'"%s"' % (b"x" * MAX_VALUE_BYTES))
    told = await explained(service)
    assert (told.sampled, told.failure.tasks, len(told.failure.examples)) == (1, 2, 2)
    await service.stop()


async def test_failure_does_not_load_large_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loading, "MAX_LISTING_BYTES", 2 * MAX_VALUE_BYTES)
    node = RaftNode(VirtualDisk(), spill=SPILL_ALL)
    async with started(node.backend) as service:
        await fail(service, b"1", *[b'"%s"' % (b"x" * 200_000)] * 3)
        await node.until(lambda: node.backend.load().stored_bytes > 200_000)
        assert (await explained(service)).sampled == 1


@pytest.mark.parametrize(
    ("elsewhere", "shared"),
    [(6, [("host", "web-1", 8, 8, 1, 7)]), (2, [])],
    ids=["many", "by chance"],
)
async def test_failure_blames_host_if_enough_tasks_succeeded_elsewhere(
    elsewhere: int, shared: list[object]
) -> None:
    service = Service(HeldBackend())
    await service.start()
    for number in range(8):
        await fail(service, b"1", by=f"web-1.{number}.0123abc{number}")
    for number, host in enumerate(["web-1"] + ["web-2"] * elsewhere):
        await service.run([modify(inserts=[op.Insert("a", f"d{number}")])])
        _, (claimed,) = await service.run([claim("a", claimant=f"eve@{host}")])
        (row,) = claimed.tasks
        done = modify(deletes=[op.Target(row.id, row.version)], claimant=row.claimant)
        await service.run([done])
    assert shared == [
        (trait.kind, trait.value, trait.tasks, trait.of, trait.others, trait.others_of)
        for trait in (await explained(service)).shared
    ]
    await service.stop()


async def test_explain_dates_retries_like_their_problem() -> None:
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    await service.run([modify(inserts=[op.Insert("a", "t")])])
    times = []
    for attempt in range(1, 6):
        _, (claimed,) = await service.run([claim("a")])
        retried = change(claimed.tasks[0], arrival=op.DELAY, ms=60_000, attempt=attempt, err="boom")
        await service.run([modify(changes=[retried])])
        backend.clock_ms += 60_000
        _, reply = await explain(service, FailureRequest(queue="a", retried=True))
        times.append(reply.failure.first)
    assert times == [0, 0, START_MS, START_MS, START_MS]
    assert [problem.since for problem in (await find_problems(service))[1]] == [START_MS]
    await service.stop()
