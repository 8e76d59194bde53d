"""Every backend hands out tasks in the same order, also after a restart, a snapshot and a failover.

Each test repeats the operations of an episode whose clients have checked that order.
"""

import pytest
from tests.support.in_process.backend_subjects import START_MS, Subject
from tests.support.progress.episode import FEATURES, Episode
from tests.support.progress.store import Entry
from tests.support.virtual.raft_cluster import RaftCluster
from tests.support.waiting import until

from raftq_cluster.backends.raft.log_clock import LogClock
from raftq_cluster.core import operations as op

pytestmark = [
    pytest.mark.asyncio,
    pytest.mark.slow,
    pytest.mark.parametrize("order", ["priority", "strict"]),
]


def log_of(order: str, *, has_outage: bool) -> list[Entry]:
    """Return the entries of an episode. An outage would extend leases, so then none expires."""
    always = ["groups", "priorities", "requeue", *([] if has_outage else ["expiry"])]
    episode = Episode(3, order, always=always, never=FEATURES)
    assert not any(episode.violations.values())
    return episode.store.log


def check(entry: Entry, outcome) -> None:
    assert type(outcome) is type(entry.outcome), outcome
    if isinstance(entry.operation, op.Claim):
        assert [row.id for row in outcome.tasks] == [row.id for row in entry.outcome.tasks]


async def repeat(subject: Subject, log: list[Entry], restarts: tuple[int, ...] = ()) -> None:
    now_ms = START_MS
    for number, entry in enumerate(log):
        if number in restarts:
            await subject.restart()
        subject.pass_ms(entry.now_ms - now_ms)
        now_ms = entry.now_ms
        check(entry, await subject.do(entry.operation))


async def test_claim_order_is_the_same_on_every_backend(subject: Subject, order: str) -> None:
    await repeat(subject, log_of(order, has_outage=False))


async def test_claim_order_survives_restarts(durable: Subject, order: str) -> None:
    await repeat(durable, log_of(order, has_outage=True), restarts=(40, 80))


async def test_claim_order_survives_failover_on_node_that_installed_snapshot(
    order: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    log, now_ms = log_of(order, has_outage=True), START_MS
    cluster = RaftCluster(
        snapshot_bytes=500, entries_kept=1, bytes_lagging=1, clock=lambda: START_MS
    )
    # Only the log's time moves, because nodes that see their clocks jump would correct them.
    for method in ("now_ms", "advance_to"):
        monkeypatch.setattr(LogClock, method, lambda *_: now_ms)

    async def repeat_through(node: str, entries: list[Entry]) -> None:
        nonlocal now_ms
        for entry in entries:
            now_ms = entry.now_ms
            check(entry, *await cluster.do(node, entry.operation))

    try:
        await cluster.form(3)
        old, new = await cluster.some_leader(), cluster.follower()
        await cluster.end(new)
        await repeat_through(old, log[:70])
        await cluster.start(new)
        assert len(await cluster.digests()) == 1
        await until(lambda: any(cluster.running(it)._sender.sent for it in cluster.backends))
        await cluster.end(old)
        await until(lambda: cluster.backends[new].status().leader not in ("", old))
        await repeat_through(new, log[70:])
    finally:
        await cluster.close()
