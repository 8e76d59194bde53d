"""Commit batching: one request for many tasks, and no task fails because of another."""

import asyncio
from dataclasses import replace
from typing import Any
from unittest.mock import ANY, AsyncMock

import pytest

from raftq import Append, Delete, DependencyError, OutcomeUnknown, Overloaded, Post, TooLarge, Trim
from raftq.model.docs import DocInsert
from raftq.model.tasks import Change, Insert, Modification, Target
from raftq.testing import ManualClock
from raftq.transport.api import UPLOAD_MODE, WAITS_FOR_CAPACITY, UploadNeeded
from raftq.worker.leases.leases import LeaseKeeper
from raftq.worker.outcomes import commits
from raftq.worker.outcomes.commits import Committer
from raftq.worker.stats import WorkerStats

pytestmark = pytest.mark.asyncio


class Cluster:
    """Accepts one modification at a time, when the test allows it; refuses those that delete an id in ``refused``."""

    def __init__(self) -> None:
        self.asked: list[tuple[int, str]] = []
        self.refused: dict[str, list[Exception]] = {}
        self.gate = asyncio.Semaphore(0)

    async def modify(self, *, deletes: Any = (), idempotency_key: str, **_: Any) -> None:
        await self.gate.acquire()
        self.asked.append((len(deletes), idempotency_key))
        for target in deletes:
            if errors := self.refused.get(target.id):
                raise errors.pop(0)


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


async def commit(committer: Committer, parts: Modification | Target) -> None:
    told = asyncio.get_running_loop().create_future()
    committer.submit(parts, told.set_result)
    if (error := await told) is not None:
        raise error


def commit_all(cluster: Cluster, clock: ManualClock, count: int) -> "asyncio.Future[list[Any]]":
    committer = Committer(cluster, clock, WorkerStats())  # type: ignore[arg-type] # it has what is needed
    all_of_them = [
        commit(committer, Modification(deletes=[Target(f"t{n}", 1)])) for n in range(count)
    ]
    return asyncio.gather(*all_of_them, return_exceptions=True)


async def test_committer_batches_commits_queued_during_request(
    cluster: Cluster, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(commits, "MAX_MERGED_COMMITS", 4)
    cluster.gate.release()
    done = commit_all(cluster, clock, 6)
    for _ in range(2):
        cluster.gate.release()
    assert await done == [None] * 6
    assert [count for count, _ in cluster.asked] == [4, 2]


@pytest.mark.parametrize(
    ("first", "requests"),
    [(Target("t", 1), [1_000, 1]), (Modification(deletes=[Target("t", 1)]), [200, 801])],
)
async def test_committer_allows_larger_batches_of_plain_deletes(cluster, clock, first, requests):
    committer = Committer(cluster, clock, WorkerStats())
    cluster.gate = asyncio.Semaphore(2)
    others = [Target(f"t{n}", 1) for n in range(1_000)]
    await asyncio.gather(*[commit(committer, parts) for parts in (first, *others)])
    assert [count for count, _ in cluster.asked] == requests


async def test_committer_isolates_rejected_commit(cluster: Cluster, clock: ManualClock) -> None:
    gone = DependencyError("gone", failed=[])
    cluster.refused["t1"] = [gone, gone]
    done = commit_all(cluster, clock, 3)
    for _ in range(4):
        cluster.gate.release()
    assert await done == [None, gone, None]
    assert [count for count, _ in cluster.asked] == [3, 1, 1, 1]


async def test_committer_does_not_block_others_on_backoff(
    cluster: Cluster, clock: ManualClock
) -> None:
    cluster.refused["t0"] = [Overloaded("the store is full"), Overloaded("the store is full")]
    done = commit_all(cluster, clock, 2)
    for _ in range(3):
        cluster.gate.release()
    await clock.advance(0)
    assert [count for count, _ in cluster.asked] == [2, 1, 1]
    assert not done.done()
    cluster.gate.release()
    await clock.advance(10_000)
    assert await done == [None, None]


async def test_committer_retries_unknown_outcome_unchanged(
    cluster: Cluster, clock: ManualClock
) -> None:
    cluster.refused["t0"] = [OutcomeUnknown("cut", idempotency_key="k")]
    done = commit_all(cluster, clock, 2)
    for _ in range(2):
        cluster.gate.release()
    await clock.advance(10_000)
    assert await done == [None, None]
    assert cluster.asked == [(2, ""), (2, "k")]


@pytest.mark.parametrize("count", [1, 2])
async def test_committer_neither_splits_nor_gives_up_unknown_outcome_in_full_store(
    cluster: Cluster, clock: ManualClock, count: int
) -> None:
    full = Overloaded("the store is full", code="store_full")
    cluster.refused["t0"] = [OutcomeUnknown("cut", idempotency_key="k"), full, full]
    cluster.gate = asyncio.Semaphore(10)
    committer, outcomes = Committer(cluster, clock, WorkerStats()), []  # type: ignore[arg-type] # the same
    for number in range(count):
        committer.submit(Target(f"t{number}", 1), outcomes.append, lease_ends_s=0)
    await clock.advance(10_000)
    assert outcomes == [None] * count
    assert cluster.asked == [(count, ""), *[(count, "k")] * 3]


async def test_committer_batches_appends_and_trims_but_no_posts(
    cluster: Cluster, clock: ManualClock
) -> None:
    committer = Committer(cluster, clock, WorkerStats())  # type: ignore[arg-type] # the same
    parts = [
        Modification(deletes=[Target("a", 1)], posts=[Post("paid", id="b")]),
        Modification(deletes=[Target("b", 1)], appends=[Append("b", 1, 0, None)]),
        Modification(deletes=[Target("c", 1)], trims=[Trim("c", "inbox", 1)]),
    ]
    for _ in parts:
        cluster.gate.release()
    await asyncio.gather(*(commit(committer, each) for each in parts))
    assert [count for count, _ in cluster.asked] == [1, 2]


@pytest.mark.parametrize("refusals", [1, 2])
async def test_committer_omits_result_of_too_large_commit_once(
    cluster: Cluster, clock: ManualClock, refusals: int
) -> None:
    committer = Committer(cluster, clock, WorkerStats())  # type: ignore[arg-type] # the same
    cluster.refused["a"] = [TooLarge("too many bytes")] * refusals
    for _ in range(3):
        cluster.gate.release()
    ending = commit(committer, Modification(deletes=[Delete("a", 1, result={"value": 1})]))
    (error,) = await asyncio.gather(ending, return_exceptions=True)
    assert (len(cluster.asked), error is None) == (2, refusals == 1)


async def test_committer_sends_docs_depends_and_keys_unbatched(
    cluster: Cluster, clock: ManualClock
) -> None:
    committer = Committer(cluster, clock, WorkerStats())  # type: ignore[arg-type] # the same
    alone = [
        Modification(deletes=[Target("a", 1)], doc_inserts=[DocInsert(namespace="/n", key="k")]),
        Modification(deletes=[Target("b", 1)], depends=[Target("c", 1)]),
        Modification(deletes=[Target("d", 1)], inserts=[Insert("/q")]),
        Modification(deletes=[Target("e", 1)], inserts=[Insert("/q", key="k")]),
    ]
    for _ in alone:
        cluster.gate.release()
    await asyncio.gather(*(commit(committer, parts) for parts in alone))
    assert [count for count, _ in cluster.asked] == [1, 1, 1, 1]


@pytest.mark.parametrize(("changed", "in_flight"), [("other", commits.MAX_IN_FLIGHT), ("flow", 1)])
async def test_committer_pipelines_up_to_limit_but_keeps_change_behind_append(
    clock: ManualClock, monkeypatch: pytest.MonkeyPatch, changed: str, in_flight: int
) -> None:
    gate = asyncio.Event()

    async def modify(**_: Any) -> None:
        await gate.wait()

    client = AsyncMock(modify=AsyncMock(side_effect=modify))
    committer, sending = Committer(client, clock, WorkerStats()), []
    change = Modification(changes=[Change(id=changed, version=1)])
    for parts in [Modification(appends=[Append("flow", 1, 0, 1)]), *[change] * 20]:
        sending.append(asyncio.ensure_future(commit(committer, parts)))
        await clock.advance(100)
    assert client.modify.call_count == in_flight
    gate.set()
    await asyncio.gather(*sending)


@pytest.mark.parametrize(
    ("changed", "order"), [("other", ["change", "append"]), ("flow", ["append", "change"])]
)
async def test_committer_keeps_change_behind_large_append(
    clock: ManualClock, changed: str, order: list[str]
) -> None:
    applied = []

    async def modify(*, appends: list[Append], **_: Any) -> None:
        if appends and UPLOAD_MODE.get() == "raise":
            raise UploadNeeded(2**20)
        await clock.sleep(10 if appends else 0)
        applied.append("append" if appends else "change")

    client, stats = AsyncMock(modify=modify), WorkerStats()
    committer = Committer(client, clock, stats, LeaseKeeper(client, 30, clock, stats))
    committer.submit(Modification(appends=[Append("flow", 1, 0, 1)]), lambda _: None)
    await clock.advance(1_000)
    committer.submit(Modification(changes=[Change(id=changed, version=1)]), lambda _: None)
    await clock.advance(10_000)
    assert applied == order


@pytest.mark.parametrize(("code", "gives_up"), [("store_full", True), ("too_busy", False)])
async def test_submit_waiting_gives_up_only_on_full_store_and_after_its_time(
    clock: ManualClock, code: str, gives_up: bool
) -> None:
    client = AsyncMock(modify=AsyncMock(side_effect=(error := Overloaded("no", code=code))))
    outcomes: list[Exception | None] = []
    clock.jump(100_000)
    Committer(client, clock, WorkerStats()).submit_waiting(Modification(), outcomes.append, 10)
    await clock.advance(9_999)
    assert outcomes == []
    await clock.advance(5_001)  # the longest backoff
    assert outcomes == [error] * gives_up


async def test_committer_drops_logs_of_too_large_commit_before_its_result(
    clock: ManualClock,
) -> None:
    client = AsyncMock(modify=AsyncMock(side_effect=[TooLarge("no"), TooLarge("no"), None]))
    change, delete = Change(id="a", version=1), Delete("b", 1, result=5)
    others = [Target("c", 1), Delete("d", 1)]
    parts = Modification(
        changes=[replace(change, log="line")], deletes=[delete._replace(log="line"), *others]
    )
    await commit(Committer(client, clock, WorkerStats()), parts)
    _, second, third = [call.kwargs for call in client.modify.call_args_list]
    assert (second["changes"], second["deletes"]) == ([change], [delete, *others])
    assert third["deletes"] == [delete._replace(result={"omitted": ANY}), *others]


@pytest.mark.parametrize(
    ("sizes_mib", "requests"), [([0, 0], [2]), ([5, 5], [1, 1]), ([2, 2, 2, 2, 2], [2, 2, 1])]
)
async def test_committer_sends_each_commit_once_in_requests_of_limited_size(
    clock: ManualClock, sizes_mib: list[int], requests: list[int]
) -> None:
    sent = []

    async def modify(*, deletes: list[Target], **_: Any) -> None:
        size_bytes = sum(sizes_mib[int(target.id)] for target in deletes) * 2**20
        if size_bytes and UPLOAD_MODE.get() == "raise":
            raise UploadNeeded(size_bytes)
        assert not WAITS_FOR_CAPACITY.get()
        sent.append(deletes)

    client, stats = AsyncMock(modify=modify), WorkerStats()
    committer = Committer(client, clock, stats, LeaseKeeper(client, 30, clock, stats))
    first, *others = targets = [Target(str(number), 1) for number in range(len(sizes_mib))]
    await asyncio.gather(
        *[commit(committer, it) for it in (Modification(deletes=[first]), *others)]
    )
    assert [len(deletes) for deletes in sent] == requests
    assert [target for deletes in sent for target in deletes] == targets
