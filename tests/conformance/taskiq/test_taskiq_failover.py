"""Taskiq's worker and schedulers go on while the leader of the cluster is killed: each task runs once."""

from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import pytest
from tests.support.apps.taskiq_command import taskiq
from tests.support.apps.taskiq_shop import RUNS, note
from tests.support.processes.cluster import ClusterProcess

import raftq
from raftq.adapters.taskiq import RaftqBroker, RaftqScheduleSource

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

SENT = [f"sent {number}" for number in range(90)]
SCHEDULED = [f"scheduled {number}" for number in range(30)]
SHOP = "tests.support.apps.taskiq_shop"


async def test_taskiq_runs_each_task_and_schedule_once_across_leader_kill(
    tmp_path: Path,
) -> None:
    with ClusterProcess(tmp_path, 3) as cluster, ExitStack() as commands:
        url = cluster.text_url()
        broker, schedules = RaftqBroker(url), RaftqScheduleSource(url)
        await broker.startup()
        await schedules.startup()
        kicker = note.kicker().with_broker(broker)
        for name in SCHEDULED:
            await kicker.schedule_by_time(schedules, datetime.now(UTC), name)
        commands.enter_context(taskiq(url, tmp_path, "worker", f"{SHOP}:broker", "--workers", "1"))
        for _ in range(2):  # each sees all schedules
            commands.enter_context(taskiq(url, tmp_path, "scheduler", f"{SHOP}:scheduler"))
        async with raftq.AsyncClient(url) as client:
            for name in SENT:
                if name == SENT[len(SENT) // 3]:
                    cluster.kill(cluster.leader())
                await kicker.kiq(name)
            for _ in SENT + SCHEDULED:
                assert await client.claim(RUNS, lease="10m", wait="1m")
            assert await client.wait_empty("/taskiq", timeout="1m")
            runs = [task.value for task in await client.tasks(RUNS, limit=1_000)]
        assert sorted(runs) == sorted(SENT + SCHEDULED)
        await schedules.shutdown()
        await broker.shutdown()
