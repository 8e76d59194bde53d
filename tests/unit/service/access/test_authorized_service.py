"""The service behind a token: verbs over memory, as dialects call them."""

from typing import Any

import pytest
from tests.unit.service.access.authorized_requests import House, ask, refusal

from raftq_cluster.auth.tokens import parse_grants
from raftq_cluster.backends.member_changes import TransferLeadership
from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.outcomes import Claimed, Modified, Outcome, Refused, Settled
from raftq_cluster.service.access.authorization import readable
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.protocol import numbered_tasks
from raftq_cluster.service.refusals import Refusal

pytestmark = pytest.mark.asyncio
HOLD_MS = 60_000


REQUESTS: dict[str, tuple[str, dict[str, Any]]] = {
    "insert": ("modify", {"inserts": [{"queue": "/b"}]}),
    "claim": ("claim", {"queues": ["/b"]}),
    "change": ("modify", {"changes": [{"id": "in-b", "version": 0, "err": "x"}]}),
    "delete": ("modify", {"deletes": [{"id": "in-b", "version": 0}]}),
    "read": ("tasks", {"queue": "/b"}),
    "admin": ("configure", {"pattern": "/b", "paused": True}),
}
ALL_PERMISSIONS = tuple(REQUESTS)


@pytest.mark.parametrize("permission", ALL_PERMISSIONS)
async def test_request_succeeds_with_its_permission(permission: str) -> None:
    async with House() as house:
        verb, document = REQUESTS[permission]
        await ask(house.restricted(f"{permission}:/b"), verb, **document)


@pytest.mark.parametrize("permission", ALL_PERMISSIONS)
async def test_request_is_forbidden_with_all_other_permissions(
    permission: str,
) -> None:
    async with House() as house:
        verb, document = REQUESTS[permission]
        others = ",".join(name for name in ALL_PERMISSIONS if name != permission)
        refused = await refusal(house.restricted(f"{others}:/b", "all:/a*"), verb, **document)
        assert refused.code == "forbidden"
        assert f"{permission} on queue /b" in refused.detail


async def test_claim_requires_permission_on_every_queue() -> None:
    async with House() as house:
        service = house.restricted("all:/a/*")
        refused = await refusal(service, "claim", queues=["/a/1", "/b"])
        assert refused.detail.endswith("/b")
        refused = await refusal(service, "claim", queues=["/a/1", "/b"], wait_ms=1_000)
        assert refused.code == "forbidden"


async def test_claim_with_wait_succeeds_with_permission() -> None:
    async with House() as house:
        reply = await ask(house.restricted("claim:/b"), "claim", queues=["/b"], wait_ms=HOLD_MS)
        assert [task["id"] for task in reply["tasks"]] == ["in-b"]


async def test_queues_lists_only_readable_queues() -> None:
    async with House() as house:
        reply = await ask(house.restricted("read:/a/*"), "queues")
        assert [queue["name"] for queue in reply["queues"]] == ["/a/1", "/a/2"]


async def test_tasks_after_lists_only_readable_dependents() -> None:
    async with House() as house:
        inserts = [{"queue": queue, "id": queue, "after": ["in-b"]} for queue in ("/a/1", "/b")]
        await ask(house.service, "modify", inserts=inserts)
        service = house.restricted("read:/a/*")
        reply = await ask(service, "tasks", after="in-b")
        assert [task["id"] for task in reply["tasks"]] == ["/a/1"]
        assert (await refusal(service, "tasks", after="in-b", queue="/b")).code == "forbidden"
        first = await ask(service, "tasks", after="in-b", limit=1)
        assert [task["id"] for task in first["tasks"]] == ["/a/1"]
        hidden = await ask(house.restricted("read:/c"), "tasks", after="in-b", limit=1)
        assert hidden == await ask(house.restricted("read:/c"), "tasks", after="none", limit=1)


async def test_queues_is_empty_without_read_permission() -> None:
    async with House() as house:
        assert (await ask(house.restricted("insert:*"), "queues"))["queues"] == []


async def test_task_reports_unreadable_task_as_not_found() -> None:
    async with House() as house:
        service = house.restricted("all:/a/*")
        refusals = [await refusal(service, "task", id=id_) for id_ in ("in-b", "none")]
        assert [item.code for item in refusals] == ["task_not_found"] * 2
        assert refusals[0].detail.replace("in-b", "none") == refusals[1].detail


async def test_tasks_by_id_limit_ignores_unreadable_tasks() -> None:
    async with House() as house:
        ids = ["in-b", "in-a-1"]
        reply = await ask(house.restricted("read:/a/*"), "tasks", id=ids, limit=1)
        assert [task["id"] for task in reply["tasks"]] == ["in-a-1"]


@pytest.mark.parametrize("permission", ["read", "admin"])
async def test_settings_lists_only_patterns_overlapping_grants(permission: str) -> None:
    async with House() as house:
        for pattern in ("/a*", "/a/1", "/b", "*"):
            await ask(house.service, "configure", pattern=pattern, paused=False)
        reply = await ask(house.restricted(f"{permission}:/a/*"), "settings")
        assert [row["pattern"] for row in reply["settings"]] == ["*", "/a*", "/a/1"]


async def test_configure_requires_admin_on_whole_pattern() -> None:
    async with House() as house:
        service = house.restricted("admin:/a/*")
        await ask(service, "configure", pattern="/a/x*", paused=True)
        refused = await refusal(service, "configure", pattern="/a*", paused=True)
        assert refused.code == "forbidden"


async def test_batch_rejects_only_forbidden_operations_in_place() -> None:
    async with House() as house:
        service = house.restricted("insert,claim:/b")
        told: list[list[Outcome]] = []
        operations = [
            numbered_tasks.enq(service, "/b", b"1"), numbered_tasks.enq(service, "/c", b"1"), numbered_tasks.deq("/b"),
            numbered_tasks.settle(dialect.NACK, "/c", 1),
        ]  # fmt: skip
        service.submit(operations, lambda _, outcomes: told.append(list(outcomes)))
        (outcomes,) = told
        assert [type(outcome) for outcome in outcomes] == [Modified, Refused, Claimed, Refused]
        service.submit(operations[1:2], lambda _, outcomes: told.append(list(outcomes)))
        assert [type(outcome) for outcome in told[1]] == [Refused]


@pytest.mark.parametrize(
    ("action", "permission"), [("ack", "delete"), ("touch", "claim"), ("nack", "claim")]
)
async def test_settle_requires_permission_matching_action(action: str, permission: str) -> None:
    async with House() as house:
        _, (inserted,) = await house.service.run([numbered_tasks.enq(house.service, "/s", b"1")])
        assert isinstance(inserted, Modified)
        await house.service.run([numbered_tasks.deq("/s")])
        settle = numbered_tasks.settle(action, "/s", inserted.inserted[0].serial)
        others = ",".join(name for name in ALL_PERMISSIONS if name != permission)
        _, (refused,) = await house.restricted(f"{others}:/s").run([settle])
        assert isinstance(refused, Refused)
        _, (settled,) = await house.restricted(f"{permission}:/s").run([settle])
        assert isinstance(settled, Settled)


async def test_idempotency_key_does_not_expose_other_tokens_response() -> None:
    async with House() as house:
        request = {"queues": ["/b"], "idempotency_key": "k", "lease_ms": HOLD_MS}
        mine, other = house.restricted("claim:*"), house.restricted("claim:*", name="you")
        first = await ask(mine, "claim", **request)
        assert len(first["tasks"]) == 1
        assert (await ask(other, "claim", **request))["tasks"] == []
        await ask(other, "forget", keys=["k"])
        again = await ask(mine, "claim", **request)
        again["tasks"][0]["modified"] = first["tasks"][0]["modified"]  # a part of the lease is over
        assert again == first
        await ask(mine, "forget", keys=["k"])
        assert (await ask(mine, "claim", **request))["tasks"] == []


async def test_modify_with_restricted_token_is_idempotent() -> None:
    async with House() as house:
        service = house.restricted("delete:/b")
        request = {"deletes": [{"id": "in-b", "version": 0}], "idempotency_key": "k"}
        assert await ask(service, "modify", **request) == await ask(service, "modify", **request)


async def test_dry_run_enforces_same_permissions_as_modify() -> None:
    async with House() as house:
        service = house.restricted("all:/a/*")
        inserts = [{"queue": "/b"}]
        assert (await refusal(service, "modify", inserts=inserts, dry_run=True)).code == "forbidden"
        deletes = [{"id": "in-b", "version": 0}]
        refused = await refusal(service, "modify", deletes=deletes, dry_run=True)
        assert [part.reason for part in refused.failed] == ["missing"]


async def test_renew_reports_unreadable_task_as_missing() -> None:
    async with House() as house:
        tasks = [{"id": "in-b", "version": 0}]
        reply = await ask(house.restricted("claim:/a/*"), "renew", tasks=tasks, lease_ms=HOLD_MS)
        assert reply["lost"] == [{"id": "in-b", "reason": "missing"}]


async def test_claim_docs_enforces_empty_set_quota_with_or_without_key(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftq_cluster.core.tables.docs.MAX_EMPTY_SETS", 4)
    async with House() as house:
        guest, shop = house.restricted("claim:/a"), house.restricted("claim:/b", name="shop")
        for key in ("", "k"):
            sets = [{"namespace": "/a", "key": f"set {key}"}]
            await ask(guest, "claim_docs", sets=sets, idempotency_key=key)
        refused = await refusal(guest, "claim_docs", sets=[{"namespace": "/a", "key": "more"}])
        assert refused.limit_name == "max_empty_sets"
        await ask(shop, "claim_docs", sets=[{"namespace": "/b", "key": "ada"}])


async def test_change_members_requires_global_admin() -> None:
    async with House() as house:
        with pytest.raises(Refusal) as refused:
            await house.restricted("admin:/*", "all:/b").change_members(TransferLeadership(""))
        assert refused.value.code == "forbidden"


async def test_verify_requires_global_admin() -> None:
    async with House() as house:
        with pytest.raises(Refusal):
            await ask(house.restricted("admin:/*", "read:*"), "verify")
        assert (await ask(house.restricted("admin:*"), "verify"))["members"]


async def test_digest_requires_global_admin() -> None:
    async with House() as house:
        with pytest.raises(Refusal):
            await house.restricted("read:*").read(queries.Digest())
        assert (await house.restricted("admin:*").read(queries.Digest())).value


async def test_run_rejects_internal_operation_from_token() -> None:
    async with House() as house:
        _, (outcome,) = await house.restricted("all:*").run([op.Tick()])
        assert isinstance(outcome, Refused)


async def test_full_store_rejects_insert_from_restricted_token() -> None:
    async with House(Limits(max_stored_bytes=1_200)) as house:
        service = house.restricted("all:/b")
        parts = {
            "inserts": [{"queue": "/b"}, {"queue": "/b"}],
            "deletes": [{"id": "in-b", "version": 0}],
        }
        assert (await refusal(service, "modify", **parts)).code == "store_full"
        await ask(service, "modify", deletes=parts["deletes"])


@pytest.mark.parametrize(
    ("asked", "shown"),
    [
        (queries.Queues((), (), 9), queries.Queues(("/a/",), ("/b",), 9)),
        (queries.Queues(("/a/1",), (), 9), queries.Queues(("/a/1",), (), 9)),
        (queries.Queues(("/",), ("/b", "/c"), 9), queries.Queues(("/a/",), ("/b",), 9)),
        (queries.Queues((), ("/a/1", "/c"), 9), queries.Queues((), ("/a/1",), 9)),
        (queries.Queues(("/c",), ("/d",), 9), None),
    ],
)
async def test_readable_intersects_query_with_grants(
    asked: queries.Queues, shown: queries.Queues | None
) -> None:
    assert readable(asked, parse_grants(["read:/a/*", "read:/b", "all:/c/x"][:2])) == shown


async def test_stuck_queues_limit_ignores_unreadable_queues() -> None:
    async with House() as house:
        answer = await house.restricted("read:/b").read(queries.StuckQueues(2**52, limit=1))
        assert [queue.name for queue in answer.value] == ["/b"]
