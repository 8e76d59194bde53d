"""Claims that wait at any node of a cluster: woken by what comes in through another, and one at a time."""

import asyncio
from functools import partial
from pathlib import Path

import pytest
from tests.support.processes.cluster import ClusterProcess, until
from tests.support.state_machine.logged_operations import logged_operations

import raftq
from raftq.client import calls
from raftq.transport import text
from raftq_cluster.core import operations as op

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

WAITERS = 1_000
WAIT_MS = 120_000
MAX_CLAIMS = 12  # a node tries once for an arrival, or twice; there are three nodes


async def herd(cluster: ClusterProcess, waiters: int, delay_s: float) -> list[str]:
    """Wait in a crowd at all nodes, put one task in, and give what came of all waits."""
    clients = [
        raftq.AsyncClient(cluster.text_url(name), claimant=name, timeout=60.0)
        for name in cluster.nodes
    ]
    waits = [
        asyncio.ensure_future(clients[number % len(clients)].claim("/herd", wait=WAIT_MS / 1_000))
        for number in range(waiters)
    ]
    names = list(cluster.nodes)
    await asyncio.to_thread(
        until,
        lambda: sum(waiting_at(cluster, name) for name in names) == waiters,
        "all claims wait",
    )
    # The answer shows that no earlier claim of this client is under way any more.
    for client in clients:
        assert await client.claim("/nothing") == []
    await clients[0].put("/herd", "one", delay=delay_s)
    done, _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    found = [task.value for wait in done for task in wait.result()]
    for wait in waits:
        wait.cancel()
    await asyncio.wait(waits)
    for client in clients:
        await client.close()
    return found


def waiting_at(cluster: ClusterProcess, name: str) -> int:
    """How many claims wait at a node, as its metrics say; none if it has no time to answer."""
    try:
        page = cluster.page(name, "/metrics")
    except OSError:
        return 0
    line = next(line for line in page.splitlines() if line.startswith("raftq_waiting_claims{"))
    return int(float(line.split()[1]))


@pytest.fixture
def _claims_are_sent_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep clients from sending their waiting claims again, because the log cannot tell those from woken ones.

    A client does that if its node misses a ping, as on a busy machine, and whenever a request's share of the wait ends.
    """
    monkeypatch.setattr(text, "TextChannel", partial(text.TextChannel, quiet_s=WAIT_MS / 1_000))
    monkeypatch.setattr(calls, "MAX_REQUEST_WAIT_MS", WAIT_MS)


# The leader hands a ready task to one waiter. A delayed task wakes waiters at every node.
@pytest.mark.parametrize("delay_s", [0, 0.1])
@pytest.mark.usefixtures("_claims_are_sent_once")
async def test_long_polls_of_1000_workers_cause_no_thundering_herd(
    tmp_path: Path, delay_s: float
) -> None:
    with ClusterProcess(tmp_path, 3) as cluster:
        found = await herd(cluster, WAITERS, delay_s)
        leader = cluster.leader()
        assert cluster[leader].stop() == 0
    assert found == ["one"]
    kinds = [operation.kind for operation in logged_operations(tmp_path / leader)]
    # Not those before: a claim is logged of which no majority has said within a second that there is nothing.
    woken = kinds[kinds.index(op.MODIFY) :]
    assert 1 <= woken.count(op.CLAIM) <= MAX_CLAIMS
