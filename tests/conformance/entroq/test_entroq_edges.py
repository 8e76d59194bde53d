"""Edge cases of EntroQ's conformance cases. Numbers as in ``README.md``."""

import asyncio
from collections import Counter
from typing import Any

import pytest
from tests.conformance.entroq.task_requests import PROTOCOLS, put
from tests.support.in_process.http_node import serving
from tests.support.in_process.node import MEMORY, START_MS
from tests.support.protocols.entroq_peer import Entroq, doc_id, entroq, task_id
from tests.support.state_machine.old_store import OLD_COUNTS, old_machine

from raftq_cluster.dialects.entroq import handlers

pytestmark = [pytest.mark.asyncio, PROTOCOLS]
YEAR_MS = 365 * 86_400_000


async def stats_of(eq: Entroq, queue: str) -> dict[str, Any]:
    (stats,) = (await eq.get("/queues/stats", matchExact=queue))["queues"]
    return dict(stats)


async def test_05_claim_gets_nothing_while_tasks_are_claimed_or_delayed(protocol: int) -> None:
    async with serving() as node, entroq(node, protocol) as eq:
        await put(eq)
        await put(eq, in_ms=5_000)
        assert await eq.try_claim("/q") is not None
        assert await eq.try_claim("/q") is None
        node.pass_time(4_999)
        assert await eq.try_claim("/q") is None
        node.pass_time(1)
        assert await eq.try_claim("/q") is not None


async def test_09_blocked_claim_wakes_on_lease_expiry(protocol: int) -> None:
    async with serving() as node, entroq(node, protocol) as eq, entroq(node, 2, "you") as you:
        made = await put(eq)
        await you.try_claim("/q", lease_ms=20_000)
        waiting = asyncio.create_task(eq.try_claim("/q", path="/claim/wait"))
        await node.until_waiting()
        node.pass_time(20_000)
        task = await waiting
        assert (task["id"], task["claims"], task["claimantId"]) == (made["id"], 2, "me")


async def test_07_and_11_move_keeps_task_and_tasks_lists_whole_queue(protocol: int) -> None:
    async with serving() as node, entroq(node, protocol) as eq:
        made = [await put(eq, value=n) for n in range(3)]
        assert {task["id"] for task in await eq.tasks(queue="/q")} == {task["id"] for task in made}
        claimed = await eq.try_claim("/q")
        (moved,) = (await eq.modify(changes=[eq.change(claimed, queue="/r")]))["changed"]
        same = ("id", "value", "createdMs", "claims")
        assert [moved[name] for name in same] == [claimed[name] for name in same]
        assert moved["id"] not in {task["id"] for task in await eq.tasks(queue="/q")}


@pytest.mark.parametrize(("id_", "status"), [(".", 400), ("..", 400), ("...", 200)])
async def test_modify_refuses_a_new_id_that_urls_cannot_hold(
    protocol: int, id_: str, status: int
) -> None:
    async with serving() as node, entroq(node, protocol) as eq:
        request = {"claimantId": "c", "inserts": [eq.insert("/q", id=id_)]}
        assert (await eq.ask("POST", "/modify", request)).status == status


async def test_20_modify_applies_no_part_if_any_fails(protocol: int) -> None:
    async with serving() as node, entroq(node, protocol) as eq:
        one, two = await put(eq, id="one", value="kept"), await put(eq, id="two")
        before = await eq.tasks(queue="/q")
        stale = task_id(one) | {"version": 5}
        await eq.refused(
            inserts=[eq.insert("/q", id="new")], changes=[eq.change(two, value="no")],
            deletes=[stale], docInserts=[eq.doc(id="d")],
        )  # fmt: skip
        assert await eq.tasks(queue="/q") == before
        assert await eq.docs() == []


async def test_21_modify_by_other_claimant_succeeds_after_lease_expiry(protocol: int) -> None:
    async with serving() as node, entroq(node, protocol) as eq, entroq(node, 2, "you") as you:
        await put(eq)
        held = await you.try_claim("/q")
        assert await eq.refused(changes=[eq.change(held)]) == [
            {"type": "CLAIM", "id": task_id(held)}
        ]
        node.pass_time(30_000)
        (changed,) = (await eq.modify(changes=[eq.change(held, 5_000)]))["changed"]
        assert (changed["claimantId"], changed["version"]) == ("me", 2)


async def test_24_and_25_absent_or_past_arrival_means_now(protocol: int) -> None:
    async with serving() as node, entroq(node, protocol) as eq:
        task = await put(eq)
        past = [{}] + [
            {"atMs": str(START_MS - ms)} if protocol == 1 else {"byMs": -ms}
            for ms in (1_000, 2 * YEAR_MS)
        ]
        for arrival in past:
            (held,) = (await eq.modify(changes=[eq.change(task, 9_000)]))["changed"]
            before = int((await eq.get("/time"))["timeMs"])
            change = {"oldId": task_id(held), "newData": {"queue": "/q", **arrival}}
            (task,) = (await eq.modify(changes=[change]))["changed"]
            after = int((await eq.get("/time"))["timeMs"])
            assert before <= int(task["atMs"]) <= after
            assert task["claimantId"] == ""
            (made,) = (await eq.modify(inserts=[{"queue": "/late", **arrival}]))["inserted"]
            assert before <= int(made["atMs"]) <= after
            assert (await eq.try_claim("/late"))["id"] == made["id"]


@pytest.mark.parametrize(
    ("length", "is_taken"), [(64, True), (65, False)], ids=["longest", "too long"]
)
async def test_28_claimants_and_ids_are_limited_to_64_bytes(
    protocol: int, length: int, is_taken: bool
) -> None:
    text = "é" * (length // 2) + "x" * (length % 2)
    async with serving() as node, entroq(node, protocol) as eq:
        task = await put(eq)
        change = eq.change(task)
        for part in ({"changes": [change]}, {"docInserts": [eq.doc(id=text)]}):
            named = part if "docInserts" in part else {"claimantId": text, **part}
            status = (await eq.ask("POST", "/modify", named)).status
            assert status == (200 if is_taken else 400), part
        claim = {"claimQuery": {"namespace": "/ns", "claimant": text, "key": "k", "durationMs": 5}}
        if protocol == 1:
            answer = await eq.ask("POST", "/docs/claim", claim)
            assert answer.status == (200 if is_taken else 400)


@pytest.mark.parametrize(
    ("field", "length"), [("namespace", 1_024), ("key", 256), ("secondaryKey", 256)]
)
async def test_28_doc_names_are_limited_in_bytes(protocol: int, field: str, length: int) -> None:
    async with serving() as node, entroq(node, protocol) as eq:
        longest = "é" * (length // 2)
        await eq.modify(docInserts=[eq.doc(**{"id": "d", field: longest})])
        assert str(length) in await eq.invalid(docInserts=[eq.doc(**{field: longest + "x"})])


async def test_30_claim_drains_small_queues_first_with_five_workers(
    protocol: int,
) -> None:
    sizes = {"/large": 300, "/medium": 60, "/small": 20}
    total = sum(sizes.values())
    async with serving() as node, entroq(node, protocol) as eq:
        for queue, size in sizes.items():
            await eq.modify(inserts=[eq.insert(queue) for _ in range(size)])
        left, emptied, claims = Counter(sizes), {}, 0

        async def work(name: str) -> None:
            nonlocal claims
            async with entroq(node, protocol, name) as worker:
                while (task := await worker.try_claim(*sizes)) is not None:
                    claims += 1
                    left[task["queue"]] -= 1
                    if not left[task["queue"]]:
                        emptied[task["queue"]] = claims

        await asyncio.gather(*(work(f"w{n}") for n in range(5)))
        assert claims == total
        assert emptied["/small"] < total / 3
        assert emptied["/medium"] < total * 3 / 4


async def test_33_34_and_36_queue_stats_are_correct_at_every_stage(protocol: int) -> None:
    async with serving() as node, entroq(node, protocol) as eq:
        for queue, size in (("/p/a", 2), ("/p/b", 3), ("/other", 1)):
            await eq.modify(inserts=[eq.insert(queue) for _ in range(size)])
        found = (await eq.get("/queues", matchPrefix="/p/"))["queues"]
        assert {queue["name"]: queue["numTasks"] for queue in found} == {"/p/a": 2, "/p/b": 3}
        counts = ("numTasks", "numClaimed", "numAvailable", "numFuture", "maxClaims")

        async def counted() -> list[int]:
            stats = await stats_of(eq, "/p/a")
            return [stats[name] for name in counts]

        assert await counted() == [2, 0, 2, 0, 0]
        await eq.try_claim("/p/a")
        assert await counted() == [2, 1, 1, 0, 1]
        await eq.modify(inserts=[eq.insert("/p/a", 60_000)])
        assert await counted() == [3, 1, 1, 1, 1]
        node.pass_time(30_000)  # the lease ends
        assert await counted() == [3, 0, 2, 1, 1]
        node.pass_time(30_000)
        assert await counted() == [3, 0, 3, 0, 1]


async def test_37_namespace_stats_honor_prefix_limit_and_release(protocol: int) -> None:
    async with serving() as node, entroq(node, protocol) as eq:
        docs = [eq.doc(key, namespace=name) for name in ("/n/a", "/n/b", "/x") for key in "kl"]
        await eq.modify(docInserts=docs)
        (held,) = (await eq.modify(docInserts=[eq.doc("held", 9_000, namespace="/n/a")]))[
            "insertedDocs"
        ]
        listed = (await eq.get("/namespaces/stats", matchPrefix="/n/"))["namespaces"]
        assert listed == [
            {"name": "/n/a", "numDocs": 3, "numClaimed": 1},
            {"name": "/n/b", "numDocs": 2, "numClaimed": 0},
        ]
        assert len((await eq.get("/namespaces/stats", limit=2))["namespaces"]) == 2
        await eq.modify(docChanges=[eq.change_doc(held, namespace="/n/a")])
        (stats,) = (await eq.get("/namespaces/stats", matchExact="/n/a"))["namespaces"]
        assert stats["numClaimed"] == 0


async def test_42_and_46_doc_collision_aborts_whole_modify(
    protocol: int,
) -> None:
    async with serving() as node, entroq(node, protocol) as eq:
        other = await put(eq)
        (doc,) = (await eq.modify(docInserts=[eq.doc(id="d", content="kept")]))["insertedDocs"]
        details = await eq.refused(
            inserts=[eq.insert("/new")], deletes=[task_id(other)],
            docInserts=[eq.doc(id="d", content="no")],
        )  # fmt: skip
        assert [(item["type"], item["docId"]) for item in details] == [("INSERT", doc_id(doc))]
        assert await eq.tasks(queue="/new") == []
        await eq.modify(deletes=[task_id(other)])  # as a client does that skips what collides
        assert [item["content"] for item in await eq.docs()] == ["kept"]


@pytest.mark.parametrize("store", [MEMORY], indirect=True)
async def test_modify_refuses_version_beyond_32_bits(protocol: int) -> None:
    for count in OLD_COUNTS:
        state = old_machine(count + 1, START_MS)
        async with serving(state=state) as node, entroq(node, protocol) as eq:
            task = await eq.try_claim("/a")
            (doc,) = (await eq.modify(docInserts=[eq.doc()]))["insertedDocs"]
            assert min(task["version"], task["claims"], doc["version"]) >= 2**31 - 1
            assert "has 32 bits" in await eq.invalid(deletes=[task_id(task)])
            assert "has 32 bits" in await eq.invalid(docDeletes=[doc_id(doc)])
            (new,) = (await eq.modify(inserts=[eq.insert("/q")]))["inserted"]
            await eq.modify(deletes=[task_id(new)])


@pytest.mark.parametrize(
    ("path", "field"),
    [
        ("/tasks?queue=/q0&limit=", "tasks"),
        ("/tasks?queue=/q0&claimantId=me&limit=", "tasks"),
        ("/queues?limit=", "queues"),
        ("/queues/stats?limit=", "queues"),
        ("/docs?query.namespace=/n0&query.limit=", "docs"),
        ("/namespaces/stats?limit=", "namespaces"),
    ],
)
async def test_list_is_refused_if_only_the_node_would_cut_it(
    protocol: int, path: str, field: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving() as node, entroq(node, protocol) as eq:
        await eq.modify(
            inserts=[eq.insert(f"/q{n}") for n in "00012"],
            docInserts=[eq.doc(namespace=f"/n{n}") for n in "00012"],
        )
        monkeypatch.setattr(handlers, "MAX_LISTED", 3)
        for limit in (0, 4):
            assert len((await eq.done("GET", f"{path}{limit}"))[field]) == 3
        monkeypatch.setattr(handlers, "MAX_LISTED", 2)
        assert len((await eq.done("GET", f"{path}2"))[field]) == 2
        for limit in (0, 3):
            answer = await eq.ask("GET", f"{path}{limit}")
            assert answer.status != 200
            assert "the limit max_listed is 2" in answer.document()["message"]


async def test_tasks_of_a_claimant_are_refused_if_some_may_lie_beyond_the_limit(
    protocol: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handlers, "MAX_LISTED", 2)
    async with serving() as node, entroq(node, protocol) as eq:
        for _ in range(3):
            await put(eq)
            await eq.try_claim("/q")
        await put(eq, in_ms=60_000)
        answer = await eq.ask("GET", "/tasks?queue=/q&claimantId=you&limit=2")
        assert "the limit max_listed is 2" in answer.document()["message"]
