"""The service's own limits: stored bytes, shutdown, and the order of outcomes."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

import pytest
from tests.support.in_process.held_backend import HeldBackend
from tests.support.state_machine.task_table import claim, header, modify

from raftq_cluster.backends.status import NO_LIMIT, Load, NodeLimit
from raftq_cluster.core import features, rules
from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers.guards.growth import TASK_BYTES
from raftq_cluster.core.outcomes import Claimed, Modified, NotDone, Outcome, Refused
from raftq_cluster.core.rules import NEWEST
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio


def insert(id_: str, value: bytes = b"12345") -> op.Modify:
    return modify(inserts=[op.Insert("/a", id_, value=value)])


def delete(id_: str, version: int = 0) -> op.Modify:
    return modify(deletes=[op.Target(id_, version)])


async def full() -> Service:
    """Hold as many bytes as allowed: two tasks with values of five bytes."""
    service = Service(HeldBackend(), Limits(max_stored_bytes=2 * (TASK_BYTES + 5)))
    await service.start()
    await service.run([insert("x1"), insert("x2")])
    return service


async def test_full_store_rejects_insert_and_names_limit():
    service = await full()
    _, (outcome,) = await service.run([insert("x3", b"")])
    assert isinstance(outcome, Refused)
    assert (outcome.code, outcome.limit_name, outcome.limit) == (
        "store_full",
        "max_stored_bytes",
        810,
    )
    assert service.load().tasks == 2


async def test_full_store_logs_rejection_once(caplog):
    service = await full()
    await service.run([delete("x0")])
    assert caplog.messages == []
    for _ in range(3):
        await service.run([insert("x3")])
    assert caplog.messages == ["new tasks are refused: the limit max_stored_bytes is 810"]


async def test_full_store_allows_claim_and_delete_then_accepts_inserts():
    service = await full()
    _, (claimed,) = await service.run([claim("/a")])
    (row,) = claimed.tasks
    _, (deleted, inserted) = await service.run([delete(row.id, 1), insert("x3")])
    assert isinstance(deleted, Modified)
    assert isinstance(inserted, Refused)  # it was full when the two came
    _, (inserted,) = await service.run([insert("x3")])
    assert isinstance(inserted, Modified)


class Replicated(HeldBackend):
    """A backend whose other replicas have limits."""

    disk_room = max_memory = NO_LIMIT

    def load(self) -> Load:
        return super().load()._replace(disk_room=self.disk_room, max_memory=self.max_memory)


async def test_keys_above_memory_limit_reject_inserts(monkeypatch):
    monkeypatch.setattr("raftq_cluster.service.quotas.storage.MIN_KEY_BYTES", 0)
    service = Service(HeldBackend(), Limits(max_stored_bytes=TASK_BYTES + 100))
    await service.run([insert("a")._replace(header=header("k"))])
    _, (outcome,) = await service.run([insert("b")])
    assert outcome.code == "store_full"
    assert "idempotency keys" in outcome.detail


async def test_low_disk_rejects_inserts_and_allows_claims():
    backend = Replicated()
    backend.disk_room = NodeLimit(-1, "n2")
    service = Service(backend)
    _, (inserted, claimed) = await service.run([insert("x"), claim("/a")])
    assert isinstance(inserted, Refused)
    assert (inserted.code, inserted.limit_name) == ("store_full", "min_disk_free_bytes")
    assert claimed == Claimed(())
    assert inserted.detail.startswith("the disk of n2 is nearly full")
    backend.disk_room = NodeLimit(0, "n2")
    _, (inserted,) = await service.run([insert("x")])
    assert isinstance(inserted, Modified)


async def test_memory_limit_of_another_replica_rejects_inserts():
    backend = Replicated()
    backend.max_memory = NodeLimit(TASK_BYTES, "n3")
    service = Service(backend)
    await service.run([insert("x")])
    _, (inserted,) = await service.run([insert("y")])
    assert inserted.detail == f"the limit max_stored_bytes is {TASK_BYTES} on n3"


@pytest.mark.parametrize("limit", ["disk_room", "max_memory"])
async def test_import_state_stops_at_the_limit_of_another_replica(limit: str):
    source, backend = await full(), Replicated()
    setattr(backend, limit, NodeLimit(-1, "n2"))
    with pytest.raises(Refusal, match="n2"):
        await Service(backend).import_state(source.export())
    assert backend.load().tasks == 0


async def test_import_state_replaces_nothing_if_the_disk_of_another_replica_is_full():
    source, backend = await full(), Replicated()
    service = Service(backend)
    await service.run([insert("old")])
    backend.disk_room = NodeLimit(-1, "n2")
    with pytest.raises(Refusal, match="min_disk_free_bytes"):
        await service.import_state(source.export(), replaces=True)
    assert backend.find_task("old") is not None


async def test_run_keeps_outcome_order_with_rejections():
    service = await full()
    _, outcomes = await service.run(
        [insert("x3"), claim("/a"), insert("x4"), delete("none"), op.Tick(), insert("x5")]
    )
    codes = [getattr(outcome, "code", type(outcome).__name__) for outcome in outcomes]
    assert codes == ["store_full", "Claimed", "store_full", "dependency", "Done", "store_full"]


async def test_full_store_rejects_insert_only_batch_without_backend_call():
    backend = HeldBackend()
    service = Service(backend, Limits(max_stored_bytes=0))
    index, (outcome,) = await service.run([insert("x")])
    assert isinstance(outcome, Refused)
    assert (index, backend.submitted) == (0, [])


async def test_full_store_without_headroom_accepts_modify_without_net_growth():
    service = await full()
    service.limits = Limits(max_stored_bytes=1)
    ends = [op.Target("x1", 0)]
    larger = modify(inserts=[op.Insert("/a", "x3", value=b"123456")], deletes=ends)
    _, (outcome,) = await service.run([larger])
    assert isinstance(outcome, Refused)
    assert (outcome.code, outcome.limit_name) == ("store_full", "max_stored_bytes")
    as_large = modify(inserts=[op.Insert("/a", "x3", value=b"12345")], deletes=ends)
    _, (outcome,) = await service.run([as_large])
    assert isinstance(outcome, Modified)
    assert service.load().tasks == 2


async def test_full_store_rejects_growing_value_once_headroom_is_used():
    service = Service(HeldBackend(), Limits(max_stored_bytes=8_000))
    await service.run([insert(id_, bytes(4_000 - TASK_BYTES)) for id_ in ("x1", "x2")])
    _, (outcome,) = await service.run([modify(changes=[op.Change("x1", 0, value=bytes(4_500))])])
    assert isinstance(outcome, Modified)
    _, (outcome,) = await service.run([modify(changes=[op.Change("x2", 0, value=bytes(4_500))])])
    assert isinstance(outcome, Refused)
    assert outcome.code == "store_full"


async def test_service_starts_and_stops_backend():
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    assert backend.is_started
    await service.stop()
    await service.stop()
    assert not backend.is_started


async def test_drain_rejects_new_operations_as_not_done():
    backend = HeldBackend()
    service = Service(backend)
    service.drain()
    service.drain()
    _, outcomes = await service.run([insert("x"), claim("/a")])
    assert [(type(outcome), outcome.code) for outcome in outcomes] == [(NotDone, "unavailable")] * 2
    assert backend.submitted == []


async def test_drain_completes_already_submitted_operations():
    backend = HeldBackend()
    service = Service(backend)
    backend.hold_everything = True
    told: list[Outcome] = []
    service.submit([insert("x")], lambda _, outcomes: told.extend(outcomes))
    service.drain()
    backend.hold_everything = False
    backend.apply()
    assert [type(outcome) for outcome in told] == [Modified]


async def test_run_cancellation_does_not_affect_other_callers():
    backend = HeldBackend()
    service = Service(backend)
    backend.hold_outcomes = True
    gone = asyncio.ensure_future(service.run([insert("x")]))
    await asyncio.sleep(0)
    gone.cancel()
    with pytest.raises(asyncio.CancelledError):
        await gone
    backend.hold_outcomes = False
    backend.tell()
    _, (claimed,) = await service.run([claim("/a")])
    assert isinstance(claimed, Claimed)
    assert len(claimed.tasks) == 1


async def test_new_id_uses_injected_source():
    assert Service(HeldBackend(), ids=lambda: "mine").new_id() == "mine"
    default = Service(HeldBackend())
    assert default.new_id() != default.new_id()


async def test_status_and_load_come_from_backend():
    service = await full()
    assert service.status().node == "n1"
    assert service.load().value_bytes == 10


def sink(_index: int, _outcomes: Sequence[Outcome]) -> None:
    """Nobody asks."""


async def test_cluster_shows_advertised_addresses():
    service = Service(HeldBackend())
    service.advertise("127.0.0.1:1", "127.0.0.1:2")
    (member,) = service.cluster().members
    assert (member.id, member.http, member.text) == ("n1", "127.0.0.1:1", "127.0.0.1:2")
    assert service.status().members[0].http == ""


async def test_claim_with_duplicate_queue_registers_one_waiter():
    service = Service(HeldBackend())
    await service.start()
    give_up = service.claim(claim("/a", "/a"), 300_000, sink)
    assert service.waiting() == 1
    give_up()
    assert service.waiting() == 0
    await service.stop()


async def test_cluster_includes_backend_warnings(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    status = replace(backend.status(), warnings=("import the tasks",))
    monkeypatch.setattr(backend, "status", lambda: status)
    assert service.cluster().warnings == ("import the tasks",)
    await service.stop()


async def test_cluster_lists_features_awaiting_upgrade(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    added = [rules.Feature(NEWEST, "A is new."), rules.Feature(NEWEST, "B changes.")]
    monkeypatch.setattr(features, "FEATURES", added)
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    status = backend.status()
    assert service.cluster().notes == ()
    monkeypatch.setattr(backend, "status", lambda: replace(status, log_format=NEWEST - 1))
    (note,) = service.cluster().notes
    assert note == "off until you run 'raftq cluster upgrade': A is new. B changes."
    await service.stop()
