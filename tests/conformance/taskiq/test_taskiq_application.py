"""The Taskiq application of the guide runs on a real node, with Taskiq's own worker and schedulers."""

import re
import sys
from datetime import UTC, datetime
from pathlib import Path
from types import ModuleType

import pytest
from taskiq.task import AsyncTaskiqTask
from tests.support.apps.taskiq_command import taskiq
from tests.support.processes.cluster import until
from tests.support.processes.node import REPOSITORY
from tests.support.processes.shards import PLACES, asked_process

import raftq

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]

SOON_S = 60
GUIDE = (REPOSITORY / "docs" / "migrating.md").read_text("utf-8")


@pytest.mark.parametrize("place", PLACES)
async def test_taskiq_application_from_guide_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: str
) -> None:
    code = next(
        code
        for code in re.findall(r"^```python\n(.*?)^```", GUIDE, re.MULTILINE | re.DOTALL)
        if "RaftqBroker" in code
    )
    (tmp_path / "shop.py").write_text(code)
    shop = ModuleType("shop")
    monkeypatch.setitem(sys.modules, "shop", shop)
    exec(code, shop.__dict__)
    with asked_process(tmp_path, place) as node:
        monkeypatch.setenv("RAFTQ_URL", node.text_url)
        await shop.broker.startup()
        await shop.schedules.startup()
        with taskiq(node.text_url, tmp_path, "worker", "shop:broker", "--workers", "1"):
            sent = await shop.add.kiq(1, 2)
            assert (await sent.wait_result(timeout=SOON_S)).return_value == 3

            kicker = shop.add.kicker().with_task_id("from-a-schedule")
            await kicker.schedule_by_time(shop.schedules, datetime.now(UTC), 3, 4)
            with taskiq(node.text_url, tmp_path, "scheduler", "shop:scheduler"):
                scheduled = AsyncTaskiqTask("from-a-schedule", shop.broker.result_backend)
                assert (await scheduled.wait_result(timeout=SOON_S)).return_value == 7
                # The scheduler deletes the schedule after it has sent the task, so the result can be there first.
                with raftq.Client() as client:
                    until(lambda: not client.docs(shop.schedules._path), "the schedule is deleted")
                    until(lambda: not client.queues(), "the worker has acknowledged the tasks")
        assert await shop.schedules.get_schedules() == []
        await shop.schedules.shutdown()
        await shop.broker.shutdown()
