"""The node explains why a task is not running, and what to do."""

from typing import Any, Self

import pytest
from tests.support.in_process.held_backend import HeldBackend
from tests.support.state_machine.doc_table import transact
from tests.support.state_machine.task_table import change, claim, configure, modify

from raftq.wire.diagnosis import OTHER_CODE_SUFFIX, Reason
from raftq_cluster.apis.diagnostics.waiting_reasons import reason_of
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import WORKFLOW
from raftq_cluster.core.queries import Tasks
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio


class Shop:
    """A service with some tasks in the queue ``a``."""

    def __init__(self, *ids: str, **fields: Any) -> None:
        self.backend = HeldBackend()
        self.service = Service(self.backend)
        self.inserts = [op.Insert("a", id_, **fields) for id_ in ids]

    async def __aenter__(self) -> Self:
        await self.service.start()
        await self.service.run([modify(inserts=self.inserts)])
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.service.stop()

    async def reason(self, id_: str) -> Reason:
        tasks = Tasks("", "", (id_,), 1, omit_values=True)
        (row,) = (await self.service.read(tasks)).value
        return await reason_of(self.service, row, self.backend.clock_ms)

    async def change(self, id_: str, **fields: Any) -> None:
        tasks = Tasks("", "", (id_,), 1, omit_values=True)
        (row,) = (await self.service.read(tasks)).value
        await self.service.run([modify(changes=[change(row, **fields)])])


async def test_reason_names_limiting_setting_with_values() -> None:
    async with Shop("t", "u", "v", "w", group="ada") as shop:
        await shop.service.run([claim("a", lease_ms=600_000)] * 2)
        held = {
            task.id
            for task in (await shop.service.read(Tasks("a", "", (), 9, True, "claimed"))).value
        }
        (waiting, _) = {"t", "u", "v", "w"} - held
        for settings, code, text in (
            ({"paused": True}, "paused", "the queue a is paused"),
            ({"max_running": 2}, "max_running", "2 tasks of a are running, which is its concurrency limit"),
            ({"max_running_per_group": 2}, "max_running_per_group",
             "2 tasks of the group ada are running, which is its concurrency limit"),
        ):  # fmt: skip
            await shop.service.run([configure("a", **settings)])
            reason = await shop.reason(waiting)
            assert (reason.code, reason.text) == (code, text)


async def test_reason_names_default_group_for_tasks_without_group() -> None:
    async with Shop("t", "u") as shop:
        limit = configure("a", order="fifo", max_running_per_group=1)
        await shop.service.run([limit, claim("a")])
        assert (await shop.reason("u")).text.startswith("1 task of the default group is running")


async def test_reason_names_limit_for_new_workflow_but_not_for_one_that_has_woken() -> None:
    async with Shop("started", "new", kind=WORKFLOW) as shop:
        limit = configure("a", order="fifo", max_running=1)
        start = modify(appends=[op.Append("started", 1, 0, b"1")])
        await shop.service.run([limit, claim("a"), start])
        await shop.change("started", arrival=op.DELAY)
        assert (await shop.reason("new")).text.endswith("limit (workflows that wait count too)")
        assert (await shop.reason("started")).code == "no_worker"
        await shop.service.run([limit._replace(settings=limit.settings._replace(paused=True))])
        assert (await shop.reason("started")).code == "paused"


@pytest.mark.parametrize("setting", ["rate", "rate_per_group"])
async def test_reason_gives_time_of_next_rate_token(setting: str) -> None:
    async with Shop("t", "u", group="ada") as shop:
        await shop.service.run([configure("a", **{setting: "1/h"}), claim("a")])
        (waiting,) = (await shop.service.read(Tasks("a", "", (), 9, True, "ready"))).value
        reason = await shop.reason(waiting.id)
        assert (reason.code, reason.until) == (setting, shop.backend.clock_ms + 3_600_000)
        assert reason.text.endswith("is 1/h, and the next claim is allowed in 1h00m")


async def test_reason_reports_unclaimed_task_in_gc_queue_as_ended() -> None:
    async with Shop("t") as shop:
        await shop.service.run([claim("a", lease_ms=600_000)])
        await shop.change("t", queue="transient/gc=0/a", arrival=op.LEASE, ms=90_000)
        assert (await shop.reason("t")).code == "running"
        await shop.change("t", queue="a/done/gc=0", arrival=op.DELAY, ms=90_000)
        assert (await shop.reason("t")).code == "ended"


async def test_reason_distinguishes_delayed_from_failed_task() -> None:
    async with Shop("t") as shop:
        for err, code, text in (
            ("", "delayed", "it is due in 1m30s"),
            ("boom", "retry", "its last attempt failed, and the next is in 1m30s"),
            (
                f"it {OTHER_CODE_SUFFIX}",
                "other_code",
                f"it {OTHER_CODE_SUFFIX}; the next attempt is in 1m30s",
            ),
        ):
            reason_code = "incompatible" if code == "other_code" else ""
            await shop.change("t", arrival=op.DELAY, ms=90_000, err=err, reason_code=reason_code)
            reason = await shop.reason("t")
            assert (reason.code, reason.text) == (code, text)
            assert reason.until == shop.backend.clock_ms + 90_000
        await shop.change("t", arrival=op.DELAY, ms=0, queue="a/err", err="boom")
        reason = await shop.reason("t")
        assert (reason.code, reason.do) == ("failed", "fix the cause; then: raftq requeue t")


async def test_reason_describes_workers_for_ready_task() -> None:
    async with Shop("t", "u") as shop:
        reason = await shop.reason("t")
        assert (reason.code, reason.text) == ("no_worker", "no worker is polling a")
        shop.service.claim(claim("b", "a", lease_ms=60_000), 60_000, lambda _index, _outcomes: None)
        shop.backend.clock_ms += 11_000
        (held,) = (await shop.service.read(Tasks("a", "", (), 9, True, "claimed"))).value
        (waiting,) = {"t", "u"} - {held.id}
        assert (await shop.reason(held.id)).code == "running"
        reason = await shop.reason(waiting)
        assert (reason.code, reason.text) == ("busy", "1 task of a is running, the first for 11s")


async def test_reason_names_last_worker_that_ended_while_busy() -> None:
    async with Shop("t") as shop:
        worker = claim("a", claimant="vm-1.7.0123abcd", lease_ms=1_000)
        shop.service.claim(worker, 60_000, lambda _index, _outcomes: None)
        shop.backend.clock_ms += 20_000
        await shop.service.run([modify(inserts=[op.Insert("a", "u")])])
        reason = await shop.reason("u")
        assert reason.text == "no worker is polling a; the last one ended 20s ago: vm-1.7.0123abcd"
        assert reason.do.startswith(
            "start consumers on vm-1 again, and check their logs; or pause "
        )


async def test_reason_does_not_count_ended_worker_as_busy() -> None:
    async with Shop() as shop:
        give_up = shop.service.claim(claim("a"), 60_000, lambda _index, _outcomes: None)
        give_up()
        await shop.service.run([modify(inserts=[op.Insert("a", "t")])])
        reason = await shop.reason("t")
        assert (reason.code, reason.text) == ("no_worker", "no worker is polling a")


async def test_reason_names_failed_dependency() -> None:
    async with Shop("t", "u") as shop:
        await shop.service.run([transact(inserts=[op.Insert("b", "end")], links=[(0, ("t", "u"))])])
        assert (await shop.reason("end")).text == "it is waiting for t and 1 more"
        await shop.change("u", arrival=op.DELAY, ms=9_000, err="boom")
        assert (await shop.reason("end")).text.startswith("it is waiting for u (retrying) and")
        await shop.change("u", arrival=op.DELAY, ms=0, err="boom", queue="a/err")
        reason = await shop.reason("end")
        assert (reason.code, reason.do, reason.task) == ("after", "raftq requeue u", "u")
