"""Verbs end to end over memory: each document in, its reply out."""

import asyncio
import inspect
import json
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest
import pytest_asyncio
from tests.support.in_process.held_backend import START_MS, HeldBackend

from raftq.wire import documents as wire
from raftq.wire.formats import decode, encode
from raftq.wire.verbs import SPECS
from raftq_cluster.apis.kinds import AsyncVerb, OperationVerb
from raftq_cluster.apis.verbs import VERBS, call
from raftq_cluster.backends.api import BackendError
from raftq_cluster.core.outcomes import NotDone
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio


class Caller:
    """Calls verbs as a server does: bytes in, bytes out."""

    def __init__(self) -> None:
        self.backend = HeldBackend()
        self.service = Service(self.backend)
        self.index = 0

    async def __call__(self, name: str, **document: Any) -> Any:
        verb = VERBS[name]
        body = msgspec.json.encode(document)
        self.index, reply = await call(self.service, verb, decode(body, verb.request))
        assert isinstance(reply, verb.reply)
        return json.loads(encode(reply))

    async def refused(self, name: str, **document: Any) -> wire.ProblemDetails:
        with pytest.raises(Refusal) as caught:
            await self(name, **document)
        return caught.value.problem()


@pytest_asyncio.fixture
async def caller():
    caller = Caller()
    await caller.service.start()
    yield caller
    await caller.service.stop()


async def test_verbs_insert_claim_renew_and_delete_task(caller):
    (inserted,) = (await caller("modify", inserts=[{"queue": "/a", "value": {"n": 1}}]))["inserted"]
    assert "value" not in inserted
    (task,) = (await caller("claim", queues=["/a"], claimant="w1"))["tasks"]
    assert task == {
        "id": inserted["id"], "version": 1, "queue": "/a", "at": START_MS + 30_000, "claimant": "w1",
        "claims": 1, "attempt": 0, "priority": 0, "err": "", "origin": "",
        "expired_leases": 0, "created": START_MS, "modified": START_MS,
        "value": {"n": 1},
    }  # fmt: skip
    renewed = await caller(
        "renew", tasks=[{"id": task["id"], "version": 1}], claimant="w1", lease_ms=5
    )
    assert [(row["version"], row["at"]) for row in renewed["renewed"]] == [(2, START_MS + 5)]
    assert renewed["lost"] == []
    done = await caller("modify", deletes=[{"id": task["id"], "version": 2}], claimant="w1")
    assert done == {"inserted": [], "changed": []}
    assert caller.index == 4


async def test_task_returns_bytes_value_as_bytes(caller):
    body = msgspec.to_builtins(b"\x00\xff")
    await caller("modify", inserts=[{"queue": "/a", "id": "x", "value_b64": body}])
    task = await caller("task", id="x")
    assert task["value_b64"] == body
    assert "value" not in task


async def test_task_returns_absent_value_as_null(caller):
    await caller("modify", inserts=[{"queue": "/a", "id": "x"}])
    assert (await caller("task", id="x"))["value"] is None


async def test_modify_omits_values_of_changed_tasks(caller):
    await caller("modify", inserts=[{"queue": "/a", "id": "x"}])
    (changed,) = (await caller("modify", changes=[{"id": "x", "version": 0, "value": 5}]))[
        "changed"
    ]
    assert (changed["version"], "value" in changed) == (1, False)


async def test_modify_reports_every_failed_part(caller):
    await caller("modify", inserts=[{"queue": "/a", "id": "x"}])
    problem = await caller.refused(
        "modify",
        inserts=[{"queue": "/a", "id": "x"}],
        deletes=[{"id": "y", "version": 0}],
        depends=[{"id": "z", "version": 0}],
    )
    assert (problem.code, problem.index) == ("dependency", caller.index + 1)
    assert [(part.part, part.id, part.reason) for part in problem.failed] == [
        ("insert", "x", "exists"), ("delete", "y", "missing"), ("depend", "z", "missing"),
    ]  # fmt: skip


async def test_modify_dry_run_predicts_response_and_writes_nothing(caller):
    document = {"inserts": [{"queue": "/a", "id": "x"}], "dry_run": True}
    (foretold,) = (await caller("modify", **document))["inserted"]
    assert (foretold["id"], caller.backend.submitted) == ("x", [])
    await caller("modify", inserts=document["inserts"])
    assert (await caller.refused("modify", **document)).code == "dependency"


async def test_is_operation_is_false_for_dry_run():
    verb = VERBS["modify"]
    assert isinstance(verb, OperationVerb)
    assert not verb.is_operation(wire.ModifyRequest(dry_run=True))
    assert verb.is_operation(wire.ModifyRequest())


async def test_renew_reports_lost_tasks_with_reason(caller):
    await caller("modify", inserts=[{"queue": "/a", "id": "x"}])
    answer = await caller("renew", tasks=[{"id": "x", "version": 9}, {"id": "y", "version": 0}])
    assert answer["lost"] == [{"id": "x", "reason": "version"}, {"id": "y", "reason": "missing"}]


async def test_queues_returns_statistics(caller):
    await caller("configure", pattern="/b", order="fifo", paused=True)
    await caller(
        "modify", inserts=[{"queue": "/a", "delay_ms": 5_000}, {"queue": "/b"}, {"queue": "/c"}]
    )
    listed = (await caller("queues", prefix=["/b"], exact=["/a", "/none"]))["queues"]
    assert [row["name"] for row in listed] == ["/a", "/b"]
    oldest = listed[1].pop("oldest_ready_at")
    work = [(it.pop("claimable"), it.pop("claimable_since")) for it in listed]
    assert work == [(0, None), (0, None)]  # delayed, and paused
    assert START_MS - 1_024 < oldest <= START_MS
    assert listed == [
        {"name": "/a", "tasks": 1, "ready": 0, "claimed": 0, "delayed": 1, "max_claims": 0,
         "oldest_ready_at": None, "order": "random", "paused": False, "blocked": 0, "retrying": 0, "suspended": 0,
         "role": "work", "function": "/a"},
        {"name": "/b", "tasks": 1, "ready": 1, "claimed": 0, "delayed": 0, "max_claims": 0,
         "order": "fifo", "paused": True, "blocked": 0, "retrying": 0,
         "suspended": 0, "role": "work", "function": "/b"},
    ]  # fmt: skip
    assert len((await caller("queues", limit=1))["queues"]) == 1


async def test_tasks_filters_by_queue_id_and_claimant(caller):
    await caller("modify", inserts=[{"queue": "/a", "id": f"x{n}", "value": n} for n in range(3)])
    await caller("claim", queues=["/a"], claimant="w1", limit=2)
    by_id = (await caller("tasks", id=["x2", "none", "x0"]))["tasks"]
    assert [(task["id"], task["value"]) for task in by_id] == [("x2", 2), ("x0", 0)]
    assert len((await caller("tasks", queue="/a", claimant="w1"))["tasks"]) == 2
    assert len((await caller("tasks", queue="/a", limit=1))["tasks"]) == 1
    for task in (await caller("tasks", queue="/a", omit_values=True))["tasks"]:
        assert not {"value", "value_b64"} & task.keys()


async def test_tasks_rejects_request_without_filter(caller):
    problem = await caller.refused("tasks")
    assert (problem.code, problem.field) == ("invalid", "queue")


async def test_task_reports_unknown_and_invalid_id(caller):
    assert (await caller.refused("task", id="x")).code == "task_not_found"
    assert (await caller.refused("task", id="a b")).code == "invalid"


async def test_settings_round_trip_through_configure(caller):
    assert await caller("configure", pattern="/a*", paused=False) == {}
    await caller("configure", pattern="*", order="priority", lease_ms=5)
    assert (await caller("settings"))["settings"] == [
        {"pattern": "*", "order": "priority", "lease_ms": 5},
        {"pattern": "/a*", "paused": False},
    ]
    await caller("configure", pattern="*", min_lease_ms=5, max_lease_ms=9)
    assert (await caller("settings"))["settings"][0] == {
        "pattern": "*",
        "order": "priority",
        "lease_ms": 5,
        "min_lease_ms": 5,
        "max_lease_ms": 9,
    }
    await caller("configure", pattern="*")
    assert len((await caller("settings"))["settings"]) == 1


async def test_forget_drops_idempotency_keys(caller):
    await caller("modify", inserts=[{"queue": "/a", "id": "x"}], idempotency_key="k")
    assert caller.service.load().keys == 1
    assert await caller("forget", keys=["k", "none"]) == {}
    assert caller.service.load().keys == 0


async def test_modify_with_same_key_is_applied_once(caller):
    document = {"inserts": [{"queue": "/a"}], "idempotency_key": "k"}
    first = await caller("modify", **document)
    assert await caller("modify", **document) == first
    assert caller.service.load().tasks == 1
    problem = await caller.refused("claim", queues=["/a"], idempotency_key="k")
    assert problem.code == "idempotency_key_reused"


async def test_time_returns_log_time(caller):
    caller.backend.clock_ms += 5
    assert await caller("time") == {"now": START_MS + 5}


async def test_cluster_describes_members(caller):
    await caller("configure", pattern="*", paused=False)
    cluster = await caller("cluster")
    assert (cluster["node"], cluster["leader"], cluster["index"]) == ("n1", "n1", 1)
    (member,) = cluster["members"]
    assert (member["id"], member["role"], member["applied"]) == ("n1", "leader", 1)


async def test_claim_with_wait_ms_blocks_until_insert(caller):
    waiting = asyncio.ensure_future(caller("claim", queues=["/a"], wait_ms=300_000))
    await asyncio.sleep(0)
    assert caller.service.waiting() == 1
    await Caller.__call__(caller, "modify", inserts=[{"queue": "/a", "id": "x"}])
    assert [task["id"] for task in (await waiting)["tasks"]] == ["x"]


async def test_claim_without_wait_ms_returns_empty(caller):
    assert await caller("claim", queues=["/a"]) == {"tasks": []}


@pytest.mark.parametrize("code", ["unavailable", "outcome_unknown"])
async def test_modify_reports_unknown_outcome_as_retryable_not_failed(caller, code):
    caller.backend.failure = NotDone(code, "the leader is gone")
    problem = await caller.refused("modify", inserts=[{"queue": "/a"}])
    assert (problem.code, problem.retryable, problem.detail) == (code, True, "the leader is gone")


@pytest.mark.parametrize(
    ("name", "document"),
    [("queues", {}), ("tasks", {"queue": "/a"}), ("task", {"id": "x"}), ("settings", {})],
)
async def test_stale_reads_succeed_when_linearizable_reads_fail(caller, name, document):
    await caller("modify", inserts=[{"queue": "/a", "id": "x"}])
    caller.backend.read_failure = BackendError("unavailable", "no leader")
    assert (await caller.refused(name, **document)).code == "unavailable"
    assert await caller(name, **document, consistency="stale") != {}


async def test_verify_reports_state_of_every_member(caller):
    reply = await caller("verify")
    assert [(row["id"], row["state"]) for row in reply["members"]] == [("n1", "same")]
    assert len(reply["members"][0]["digest"]) == 32
    caller.backend.read_failure = BackendError("unavailable", "no leader")
    assert (await caller.refused("verify", entry=7)).code == "unavailable"


async def test_verbs_table_has_a_handler_for_every_declared_verb():
    assert VERBS.keys() == SPECS.keys()


@pytest.mark.parametrize("verb", VERBS.values(), ids=VERBS)
async def test_operation_verbs_have_wait_ms_only_if_they_can_wait(verb):
    if isinstance(verb, AsyncVerb):
        assert inspect.iscoroutinefunction(verb.run)
    else:
        can_wait = verb.name == "claim" or getattr(verb, "run_and_wait", None) is not None
        assert ("wait_ms" in verb.request.__struct_fields__) == can_wait


async def test_tasks_rejects_listing_over_byte_limit():
    service = Service(HeldBackend(), Limits(max_listing_bytes=9))
    await service.start()
    for _ in range(2):
        document = wire.ModifyRequest(inserts=[wire.Insert(queue="/a", value_b64=b"12345")])
        await call(service, VERBS["modify"], document)
    with pytest.raises(Refusal) as caught:
        await call(service, VERBS["tasks"], wire.TasksRequest(queue="/a"))
    assert (caught.value.code, caught.value.limit_name) == ("too_large", "max_listing_bytes")
    listed = wire.TasksRequest(queue="/a", omit_values=True)
    _, reply = await call(service, VERBS["tasks"], listed)
    assert len(reply.tasks) == 2
    small = wire.ModifyRequest(inserts=[wire.Insert(queue="/a", value_b64=b"123")])
    await call(service, VERBS["modify"], small)
    short = wire.TasksRequest(queue="/a", max_value_bytes=4)
    _, reply = await call(service, VERBS["tasks"], short)
    assert sorted(task.value_b64 or b"" for task in reply.tasks) == [b"", b"", b"123"]


async def test_import_state_rejects_chunk_after_footer() -> None:
    service = Service(HeldBackend())
    await service.start()
    file = b"".join([chunk async for chunk in service.export()])

    async def twice() -> AsyncIterator[bytes]:
        yield file
        yield file

    with pytest.raises(Refusal, match="unexpected data after the footer"):
        await service.import_state(twice())
    await service.stop()


async def test_tasks_rejects_id_combined_with_after(caller):
    await caller("modify", inserts=[{"queue": "/q", "id": "a"}, {"queue": "/q", "id": "b"}])
    problem = await caller.refused("tasks", id=["a"], after="b")
    assert (problem.code, problem.field) == ("invalid", "after")
