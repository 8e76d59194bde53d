"""The timeout of the readiness probe grows only if the database is slow, not after a single slow commit."""

import time
from types import SimpleNamespace
from typing import Any

import pytest
from tests.support.postgres.nodes import node_over
from tests.support.state_machine.task_table import modify

from raftq_cluster.backends.postgres import backend
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.core.operations import Insert

SLOW_S = 2.0


@pytest.mark.asyncio
async def test_probe_timeout_grows_only_after_consecutive_slow_commits(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with node_over(database) as node:
        now_s, append = time.monotonic(), node.backend._connection.append

        async def slow_append(*arguments: Any) -> Any:
            nonlocal now_s
            now_s += SLOW_S
            return await append(*arguments)

        clock = SimpleNamespace(**vars(time) | {"monotonic": lambda: now_s})
        monkeypatch.setattr(backend, "time", clock)
        await node.run(modify(inserts=[Insert("/a", "fast")]))
        monkeypatch.setattr(node.backend._connection, "append", slow_append)
        allowances_s = []
        for id_ in ("slow", "slow again"):
            await node.run(modify(inserts=[Insert("/a", id_)]))
            allowances_s.append(node.backend._allowance_s())
    assert allowances_s == pytest.approx([0.0, backend.ALLOWANCE_COMMITS * SLOW_S])
