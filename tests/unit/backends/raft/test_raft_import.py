"""An import survives leader and membership changes, and all replicas agree afterwards."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import pytest
import pytest_asyncio
from tests.support.state_machine.moves import Cut, cut
from tests.support.state_machine.task_table import TaskTable, claim, modify
from tests.support.virtual.raft_cluster import RaftCluster

from raftq_cluster.backends.api import BackendError
from raftq_cluster.backends.memory import wall_clock_ms
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Claimed
from raftq_cluster.core.queries import Queues

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]
QUEUES = Queues((), (), 10)
TASKS = 3_000


@pytest_asyncio.fixture
async def cluster() -> AsyncIterator[RaftCluster]:
    cluster = RaftCluster(snapshot_bytes=100_000, entries_kept=5)
    await cluster.form(3)
    yield cluster
    await cluster.close()


def large() -> Cut:
    """A state of a dozen parts."""
    table = TaskTable()
    table.now_ms = wall_clock_ms()  # the nodes' clocks are real: keys are kept for five minutes
    for start in range(0, TASKS, 500):
        inserts = [op.Insert("/a", f"t{number}") for number in range(start, start + 500)]
        table.entry(modify(inserts=inserts))
    table.entry(modify(inserts=[op.Insert("/a", "keyed")], key="k", fingerprint=b"m"))
    return cut(table.machine)


class Interrupted(Cut):
    """A file in the middle of which something happens."""

    def __init__(
        self, whole: Cut, at: int, what: Callable[[], Coroutine[Any, Any, object]]
    ) -> None:
        super().__init__([], whole.id)
        self.seq, self.cut, self.state_digest = whole.seq, whole.cut, whole.state_digest
        self._at, self._what = at, what

    async def parts(self) -> AsyncIterator[Any]:
        for number, part in enumerate(self.cut):
            if number == self._at:
                await self._what()
            yield part


async def exported(cluster: RaftCluster, node_id: str) -> str:
    await (
        cluster.until_ready()
    )  # an import needs only a majority, so this node may not know the leader yet
    return Cut([list(some) async for some in cluster.backends[node_id].export()]).state_digest


async def roles_of(cluster: RaftCluster) -> tuple[str, str]:
    """Name a follower and the leader."""
    leader = await cluster.some_leader()
    return next(id_ for id_ in cluster.backends if id_ != leader), leader


async def test_import_through_follower_reaches_all_nodes(cluster: RaftCluster) -> None:
    state = large()
    follower, _ = await roles_of(cluster)
    await cluster.backends[follower].import_state(state)
    assert {await exported(cluster, id_) for id_ in cluster.backends} == {state.state_digest}
    assert len(await cluster.digests()) == 1
    (again,) = await cluster.do(
        await cluster.some_leader(),
        modify(inserts=[op.Insert("/a", "keyed")], key="k", fingerprint=b"m"),
    )
    assert again.inserted[0].id == "keyed"  # type: ignore[union-attr] # its kind says so


async def test_import_continues_under_next_leader(cluster: RaftCluster) -> None:
    state = large()
    follower, leader = await roles_of(cluster)
    await cluster.backends[follower].import_state(
        Interrupted(state, 5, lambda: cluster.end(leader))
    )
    await cluster.start(leader)
    assert {await exported(cluster, id_) for id_ in cluster.backends} == {state.state_digest}
    assert len(await cluster.digests()) == 1


async def test_import_reaches_node_joining_meanwhile_by_snapshot(cluster: RaftCluster) -> None:
    state = large()
    follower, _ = await roles_of(cluster)

    async def another() -> None:
        await cluster.join("n4", follower)
        with pytest.raises(BackendError, match="an import into this store is unfinished"):
            await cluster.backends["n4"].read(QUEUES)

    await cluster.backends[follower].import_state(Interrupted(state, 8, another))
    assert {await exported(cluster, id_) for id_ in cluster.backends} == {state.state_digest}
    assert len(await cluster.digests()) == 1


async def test_import_blocks_requests_on_all_nodes_until_end(cluster: RaftCluster) -> None:
    state = large()
    follower, _ = await roles_of(cluster)
    said: list[str] = []

    async def ask() -> None:
        for id_, backend in cluster.backends.items():
            for is_stale in (False, True):
                with pytest.raises(BackendError) as refused:
                    await backend.read(QUEUES, stale=is_stale)
                said.append(refused.value.code)
            for operation in (
                claim("/a"),
                claim("/nowhere"),
                modify(inserts=[op.Insert("/a", "x")]),
            ):
                (outcome,) = await cluster.do(id_, operation)
                said.append(outcome.code)  # type: ignore[union-attr] # a refusal
            with pytest.raises(BackendError) as refused:
                await anext(backend.export())  # type: ignore[call-overload] # it is a generator
            said.append(refused.value.code)

    await cluster.backends[follower].import_state(Interrupted(state, 3, ask))
    assert said == ["unavailable"] * 18
    (claimed,) = await cluster.do(follower, claim("/a"))
    assert isinstance(claimed, Claimed)
    assert claimed.tasks


async def test_import_does_not_end_without_majority(
    cluster: RaftCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftq_cluster.backends.state_import.RETRY_TIMEOUT_S", 0.5)
    state = large()
    follower, _ = await roles_of(cluster)
    others = [id_ for id_ in cluster.backends if id_ != follower]

    async def end_all() -> None:
        await asyncio.gather(*map(cluster.end, others))

    with pytest.raises(BackendError) as refused:
        await cluster.backends[follower].import_state(Interrupted(state, 5, end_all))
    assert refused.value.code in {"unavailable", "outcome_unknown"}
    await asyncio.gather(*map(cluster.start, others))
    await cluster.backends[others[0]].import_state(state)
    assert {await exported(cluster, id_) for id_ in cluster.backends} == {state.state_digest}
