"""Memory and disks that fill up are reported early, with what takes the space and a command that frees it."""

from dataclasses import replace
from typing import Any

import pytest
from tests.support.in_process.held_backend import START_MS, HeldBackend
from tests.support.state_machine.task_table import configure, header, modify

from raftq.wire.diagnosis import Problem
from raftq_cluster.apis.diagnostics.problems import find_problems
from raftq_cluster.backends.status import NO_LIMIT, Load, MemberStatus, NodeLimit, Status
from raftq_cluster.core import operations as op
from raftq_cluster.core.tables import settings
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio

MAX_BYTES = 100 << 10


class Cluster(HeldBackend):
    """A backend with other members, whose state a test sets."""

    others: tuple[MemberStatus, ...] = ()
    disk_room = max_memory = NO_LIMIT

    def load(self) -> Load:
        return super().load()._replace(disk_room=self.disk_room, max_memory=self.max_memory)

    def status(self) -> Status:
        status = super().status()
        return replace(status, members=(*status.members, *self.others))


def member(id_: str, **fields: Any) -> MemberStatus:
    return MemberStatus(id_, "follower", "", "", "", 1, 0, 0, "")._replace(**fields)


async def holding(backend: Cluster, **kib_by_queue: int) -> Service:
    """Return a service with one task of about this many KiB in each queue."""
    service = Service(backend, Limits(max_stored_bytes=MAX_BYTES))
    inserts = [
        op.Insert(name, name, value=bytes((kib << 10) - 400)) for name, kib in kib_by_queue.items()
    ]
    await service.run([modify(inserts=inserts)])
    return service


async def problems_of(service: Service) -> list[Problem]:
    return (await find_problems(service))[1]


async def test_problems_are_silent_below_80_percent() -> None:
    backend = Cluster()
    backend.others = (member("n2", disk_used_bytes=79, disk_room_bytes=21),)
    assert await problems_of(await holding(backend, mail=79)) == []


async def test_problems_warn_at_80_percent_of_the_memory() -> None:
    service = await holding(Cluster(), a=1, mail=70, b=2, news=7)
    (problem,) = await problems_of(service)
    node = service.status().node
    assert (problem.severity, problem.node) == ("warning", node)
    assert problem.what == f"Tasks take 80 % of the memory limit of {node} (100 KiB)"
    assert problem.why.startswith(
        "The largest: mail (70 KiB in 1 task), news (7 KiB in 1 task), b (2 KiB in 1 task). "
    )
    assert problem.do.endswith(": raftq rm --queue=mail")


async def test_problems_do_not_advise_finishing_tasks_that_have_finished() -> None:
    (problem,) = await problems_of(await holding(Cluster(), **{"/mail/done/gc=0": 80}))
    assert "wait until the finished tasks of /mail/done/gc=0 expire" in problem.do


async def test_problems_are_critical_while_the_memory_of_any_replica_refuses_tasks() -> None:
    backend = Cluster()
    service = await holding(backend, mail=50)
    backend.max_memory = NodeLimit(50 << 10, "n3")
    (problem,) = await problems_of(service)
    assert (problem.severity, problem.node) == ("critical", "n3")
    assert problem.what.startswith("New tasks are refused: tasks take 100 %")
    await service.run([modify(deletes=[op.Target("mail", 0)])])
    assert await problems_of(service) == []


async def test_problems_name_docs() -> None:
    service = await holding(Cluster(), mail=1)
    doc = op.DocInsert("/state", "k", "", "d", value=bytes(90 << 10))
    docs = op.DocParts(inserts=(doc,))
    await service.run([op.Modify(None, "w", more=op.More(docs))])
    (problem,) = await problems_of(service)
    assert "The largest: /state (90.78 KiB in 1 doc), mail" in problem.why
    assert problem.do.endswith("raftq doc rm /state ID")


async def test_problems_warn_of_each_disk_that_fills_up() -> None:
    backend = Cluster()
    backend.others = (
        member("n2", disk_used_bytes=80, disk_room_bytes=20),
        member("n3", is_full=True, disk_ms=0),
    )
    problems = await problems_of(await holding(backend, mail=5))
    assert [(problem.severity, problem.what, problem.since) for problem in problems] == [
        ("warning", "The disk of n2 is 80 % full", 0),
        ("warning", "The disk of n3 is nearly full", START_MS),
    ]
    assert all(problem.do.endswith("raftq rm --queue=mail") for problem in problems)


async def test_problems_are_critical_while_disks_refuse_tasks() -> None:
    backend = Cluster()
    service = await holding(backend, mail=5)
    backend.others = (member("n2", is_full=True), member("n3", is_full=True))
    backend.disk_room = NodeLimit(-1, "n2")
    (problem,) = await problems_of(service)
    assert problem.severity == "critical"
    assert problem.what == "New tasks are refused: the disks of n2 and n3 are nearly full"


async def test_problems_report_idempotency_keys_at_their_limit(monkeypatch) -> None:
    monkeypatch.setattr("raftq_cluster.service.quotas.storage.MIN_KEY_BYTES", 0)
    service = Service(Cluster(), Limits(max_stored_bytes=400))
    await service.run([modify(inserts=[op.Insert("a", "a")])._replace(header=header("k"))])
    await service.run([modify(deletes=[op.Target("a", 0)])])
    (problem,) = await problems_of(service)
    assert problem.severity == "critical"
    assert problem.what.startswith("New tasks are refused: idempotency keys take")


@pytest.mark.parametrize(
    ("patterns", "expected"),
    [
        (["/sqs/a", "/a"], []),
        (["/sqs/a", "/sqs/b"], ["There are 2 SQS queues, so no more can be created"]),
        (["/a", "/b", "/c"], ["3 patterns have queue settings, so no more can get any"]),
    ],
)
async def test_full_table_of_settings_is_reported(
    monkeypatch: pytest.MonkeyPatch, patterns: list[str], expected: list[str]
) -> None:
    monkeypatch.setattr(settings, "MAX_PATTERNS", 3)
    monkeypatch.setattr(settings, "MAX_SQS_QUEUES", 2)
    service = Service(Cluster())
    await service.run([configure(pattern, order="fifo") for pattern in patterns])
    assert [problem.what for problem in await problems_of(service)] == expected
