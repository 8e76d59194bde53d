"""Every ``/v1`` route."""

from typing import Any

import pytest
from tests.support.in_process.http_node import JSON, Answer, Header, Peer, serving
from tests.support.in_process.node import START_MS


async def insert(peer: Peer, *tasks: dict[str, Any]) -> list[dict[str, Any]]:
    answer = await peer.ask("POST", "/v1/modify", document={"inserts": list(tasks)})
    assert answer.status == 200, answer
    inserted: list[dict[str, Any]] = answer.document()["inserted"]
    return inserted


async def claim(peer: Peer, *queues: str, **fields: Any) -> Answer:
    document = {"queues": list(queues), **fields}
    return await peer.ask("POST", "/v1/claim", document=document)


@pytest.mark.asyncio
async def test_claim_returns_inserted_task_with_value() -> None:
    async with serving() as node, node.peer() as peer:
        (inserted,) = await insert(
            peer, {"queue": "/a", "value": {"n": [1, None, "é"]}, "priority": 3}
        )
        answer = await claim(peer, "/a", claimant="w1", lease_ms=5_000)
        (task,) = answer.document()["tasks"]
    assert answer.headers["content-type"] == JSON[1]
    assert inserted["version"] == 0
    assert "value" not in inserted
    assert task == {
        "id": inserted["id"],
        "version": 1,
        "queue": "/a",
        "at": START_MS + 5_000,
        "claimant": "w1",
        "claims": 1,
        "attempt": 0,
        "priority": 3,
        "err": "",
        "origin": "",
        "expired_leases": 0,
        "created": START_MS,
        "modified": START_MS,
        "value": {"n": [1, None, "é"]},
    }


@pytest.mark.asyncio
async def test_claim_returns_bytes_as_bytes() -> None:
    written = "AP8K"
    async with serving() as node, node.peer() as peer:
        await insert(peer, {"queue": "/a", "value_b64": written})
        (task,) = (await claim(peer, "/a")).document()["tasks"]
    assert task["value_b64"] == written
    assert "value" not in task


@pytest.mark.parametrize(
    "header",
    [
        ("Content-Type", "APPLICATION/JSON"),
        ("Content-Type", "application/json; charset=UTF-8"),
        ("Content-Type", 'application/json;version=1;charset="utf-8"'),
        ("Accept", "text/html"),
    ],
)
@pytest.mark.asyncio
async def test_claim_takes_any_spelling_of_json_and_ignores_accept(header: Header) -> None:
    async with serving() as node, node.peer() as peer:
        answer = await peer.ask("POST", "/v1/claim", header, document={"queues": ["/a"]})
    assert (answer.status, answer.headers["content-type"]) == (200, JSON[1])


@pytest.mark.asyncio
async def test_modify_combines_change_delete_and_depend() -> None:
    async with serving() as node, node.peer() as peer:
        await insert(peer, *({"queue": "/a", "id": id_} for id_ in ("c", "d", "p")))
        document = {
            "inserts": [{"queue": "/b", "id": "new", "delay_ms": 1_000}],
            "changes": [{"id": "c", "version": 0, "queue": "/c", "value": 7, "err": "why"}],
            "deletes": [{"id": "d", "version": 0}],
            "depends": [{"id": "p", "version": 0}],
        }
        answer = await peer.ask("POST", "/v1/modify", document=document)
        left = await peer.ask("GET", "/v1/tasks?id=c&id=d&id=p&id=new")
    modified = answer.document()
    assert [task["id"] for task in modified["inserted"]] == ["new"]
    assert modified["inserted"][0]["at"] == START_MS + 1_000
    assert [(task["id"], task["version"]) for task in modified["changed"]] == [("c", 1)]
    tasks = {task["id"]: task for task in left.document()["tasks"]}
    assert tasks.keys() == {"c", "p", "new"}
    assert (tasks["c"]["queue"], tasks["c"]["value"], tasks["c"]["err"]) == ("/c", 7, "why")


@pytest.mark.asyncio
async def test_modify_names_every_failed_part_and_changes_nothing() -> None:
    async with serving() as node, node.peer() as peer:
        await insert(peer, {"queue": "/a", "id": "taken"}, {"queue": "/h", "id": "held"})
        await claim(peer, "/h", claimant="other", lease_ms=60_000)
        document = {
            "claimant": "me",
            "inserts": [{"queue": "/a", "id": "new"}, {"queue": "/a", "id": "taken"}],
            "changes": [{"id": "held", "version": 1}],
            "deletes": [{"id": "gone", "version": 0}],
        }
        answer = await peer.ask("POST", "/v1/modify", document=document)
        absent = await peer.ask("GET", "/v1/tasks/new")
    assert answer.status == 409
    assert answer.code == "dependency"
    problem = answer.document()
    assert problem["failed"] == [
        {"part": "insert", "index": 1, "id": "taken", "reason": "exists", "version": 0},
        {
            "part": "change",
            "index": 0,
            "id": "held",
            "reason": "claimed",
            "version": 1,
            "claimant": "other",
            "until": START_MS + 60_000,
        },
        {"part": "delete", "index": 0, "id": "gone", "reason": "missing"},
    ]
    assert str(problem["index"]) == answer.headers["x-raftq-index"]
    assert absent.code == "task_not_found"


@pytest.mark.asyncio
async def test_renew_reports_renewed_and_lost_tasks() -> None:
    async with serving() as node, node.peer() as peer:
        await insert(peer, {"queue": "/a", "id": "t"})
        await claim(peer, "/a", claimant="w1", lease_ms=1_000)
        document = {
            "claimant": "w1",
            "tasks": [{"id": "t", "version": 1}, {"id": "gone", "version": 3}],
            "lease_ms": 9_000,
        }
        answer = await peer.ask("POST", "/v1/renew", document=document)
    (renewed,) = answer.document()["renewed"]
    assert (renewed["version"], renewed["at"]) == (2, START_MS + 9_000)
    assert answer.document()["lost"] == [{"id": "gone", "reason": "missing"}]


@pytest.mark.asyncio
async def test_queues_filters_by_prefix_and_name() -> None:
    async with serving() as node, node.peer() as peer:
        await insert(peer, *({"queue": name} for name in ("/a/1", "/a/2", "/b", "/c")))
        every = await peer.ask("GET", "/v1/queues")
        some = await peer.ask("GET", "/v1/queues?prefix=/a/&exact=/c&limit=2")
        largest = await peer.ask("GET", "/v1/queues?prefix=/a/&sort=tasks&limit=1")
    assert [queue["name"] for queue in every.document()["queues"]] == ["/a/1", "/a/2", "/b", "/c"]
    assert [queue["name"] for queue in some.document()["queues"]] == ["/a/1", "/a/2"]
    assert every.document()["queues"][0]["ready"] == 1
    assert [queue["name"] for queue in largest.document()["queues"]] == ["/a/1"]
    assert largest.document()["total"]["ready"] == 2


@pytest.mark.asyncio
async def test_tasks_can_omit_values() -> None:
    async with serving() as node, node.peer() as peer:
        await insert(peer, {"queue": "/a", "id": "t", "value": 1})
        full = await peer.ask("GET", "/v1/tasks?queue=/a")
        bare = await peer.ask("GET", "/v1/tasks?queue=/a&omit_values=true")
    assert full.document()["tasks"][0]["value"] == 1
    assert "value" not in bare.document()["tasks"][0]


@pytest.mark.asyncio
async def test_task_accepts_any_characters_in_id() -> None:
    async with serving() as node, node.peer() as peer:
        await insert(peer, {"queue": "/a", "id": "a/{b}?é%", "value": None})
        answer = await peer.ask("GET", "/v1/tasks/a%2F%7Bb%7D%3F%C3%A9%25")
    assert answer.status == 200
    assert answer.document()["id"] == "a/{b}?é%"
    assert answer.document()["value"] is None


@pytest.mark.asyncio
async def test_settings_are_put_listed_and_removed() -> None:
    put = {"pattern": "/a/*", "order": "fifo", "paused": True}
    async with serving() as node, node.peer() as peer:
        done = await peer.ask("PUT", "/v1/settings", document=put)
        listed = await peer.ask("GET", "/v1/settings")
        await peer.ask("PUT", "/v1/settings", document={"pattern": "/a/*"})
        emptied = await peer.ask("GET", "/v1/settings")
    assert done.document() == {}
    assert listed.document() == {"settings": [put]}
    assert emptied.document() == {"settings": []}


@pytest.mark.asyncio
async def test_put_settings_keeps_those_that_it_leaves_out() -> None:
    first = {"pattern": "/a", "paused": True, "max_expired_leases": 2}
    async with serving() as node, node.peer() as peer:
        await peer.ask("PUT", "/v1/settings", document=first)
        await peer.ask("PUT", "/v1/settings", document={"pattern": "/a", "order": "fifo"})
        listed = await peer.ask("GET", "/v1/settings")
    assert listed.document() == {"settings": [{**first, "order": "fifo"}]}


@pytest.mark.asyncio
async def test_put_settings_rejects_value_that_contradicts_stored_one() -> None:
    async with serving() as node, node.peer() as peer:
        await peer.ask("PUT", "/v1/settings", document={"pattern": "/a", "max_lease_ms": 5})
        put = await peer.ask("PUT", "/v1/settings", document={"pattern": "/a", "min_lease_ms": 6})
    assert put.status == 400
    assert "min_lease_ms 6 is above max_lease_ms 5" in put.document()["detail"]


@pytest.mark.asyncio
async def test_time_returns_log_time() -> None:
    async with serving() as node, node.peer() as peer:
        answer = await peer.ask("GET", "/v1/time")
    assert answer.document() == {"now": START_MS}


@pytest.mark.asyncio
async def test_cluster_describes_this_node() -> None:
    async with serving() as node, node.peer() as peer:
        answer = await peer.ask("GET", "/v1/cluster")
    cluster = answer.document()
    assert (cluster["node"], cluster["leader"]) == ("n1", "n1")
    assert [member["role"] for member in cluster["members"]] == ["leader"]


@pytest.mark.asyncio
@pytest.mark.memory_only
async def test_verify_compares_states() -> None:
    async with serving() as node, node.peer() as peer:
        answer = await peer.ask("POST", "/v1/cluster/verify", document={})
    (member,) = answer.document()["members"]
    assert (member["id"], member["state"], len(member["digest"])) == ("n1", "same", 32)


@pytest.mark.asyncio
async def test_forget_frees_key_for_other_request() -> None:
    key = ("Idempotency-Key", "k")
    async with serving() as node, node.peer() as peer:
        await peer.ask("POST", "/v1/modify", key, document={"inserts": [{"queue": "/a"}]})
        forgotten = await peer.ask("POST", "/v1/forget", document={"keys": ["k"]})
        again = await peer.ask("POST", "/v1/modify", key, document={"inserts": [{"queue": "/b"}]})
    assert forgotten.document() == {}
    assert again.status == 200


@pytest.mark.asyncio
@pytest.mark.memory_only
async def test_modify_dry_run_predicts_and_writes_nothing() -> None:
    document = {"inserts": [{"queue": "/a", "id": "t"}], "dry_run": True}
    async with serving() as node, node.peer() as peer:
        would = await peer.ask("POST", "/v1/modify", document=document)
        index = node.service.status().index
        listed = await peer.ask("GET", "/v1/queues")
        await insert(peer, {"queue": "/a", "id": "t"})
        would_not = await peer.ask("POST", "/v1/modify", document=document)
    assert would.document()["inserted"][0]["id"] == "t"
    assert index == 0
    assert listed.document() == {"queues": []}
    assert would_not.code == "dependency"


@pytest.mark.asyncio
async def test_value_keeps_every_digit_of_large_number() -> None:
    digits = b"123456789012345678901234567890.10"
    body = b'{"inserts":[{"queue":"/a","value":{"n":' + digits + b"}}]}"
    async with serving() as node, node.peer() as peer:
        await peer.ask("POST", "/v1/modify", JSON, body=body)
        answer = await claim(peer, "/a")
    assert digits in answer.body


@pytest.mark.asyncio
@pytest.mark.one_shard(reason="each shard has its own log index")
@pytest.mark.memory_only
async def test_every_response_names_node_and_log_index() -> None:
    async with serving() as node, node.peer() as peer:
        await insert(peer, {"queue": "/a"})
        answers = [
            await peer.ask("POST", "/v1/claim", document={"queues": ["/a"]}),
            await peer.ask("GET", "/v1/queues"),
            await peer.ask("GET", "/v1/tasks/none"),
            await peer.ask("GET", "/nowhere"),
            await peer.ask("PATCH", "/v1/claim"),
            await peer.ask("OPTIONS", "/v1/claim"),
            await peer.ask("GET", "/livez"),
            await peer.ask("GET", "/apps/taskq/q"),
        ]
    assert {answer.headers["x-raftq-node"] for answer in answers} == {"n1"}
    assert [answer.headers["x-raftq-index"] for answer in answers] == ["2"] * len(answers)


@pytest.mark.asyncio
async def test_server_header_hides_underlying_software() -> None:
    async with serving() as node, node.peer() as peer:
        answers = [await peer.ask("GET", path) for path in ("/livez", "/nowhere", "/v1/time")]
        await peer.send(b"garbage\r\n\r\n")
        answers.append(await peer.answer())
    assert {answer.headers["server"] for answer in answers} == {"raftq"}


@pytest.mark.parametrize("path", ["/v1/time", "/v1/tasks/none", "/livez", "/metrics"])
@pytest.mark.asyncio
async def test_head_matches_get_without_body(path: str) -> None:
    async with serving() as node, node.peer() as peer:
        got = await peer.ask("GET", path)
        headed = await peer.ask("HEAD", path)
        after = await peer.ask("GET", "/livez")
    assert headed.status == got.status
    assert headed.headers["content-type"] == got.headers["content-type"]
    assert headed.body == b""
    assert after.body == b"ok\n"


@pytest.mark.asyncio
async def test_options_lists_allowed_methods() -> None:
    async with serving() as node, node.peer() as peer:
        answer = await peer.ask("OPTIONS", "/v1/settings")
    assert answer.status == 204
    assert answer.headers["allow"] == "GET, HEAD, PUT, OPTIONS"


@pytest.mark.parametrize(
    "path", ["/v1/queues", "/v1/tasks?queue=q", "/v1/tasks/xxx", "/v1/settings"]
)
@pytest.mark.asyncio
async def test_stale_response_has_consistency_header(path: str) -> None:
    async with serving() as node, node.peer() as peer:
        await insert(peer, {"queue": "q", "id": "xxx"})
        fresh = await peer.ask("GET", path)
        stale = await peer.ask("GET", f"{path}{'&' if '?' in path else '?'}consistency=stale")
    assert (fresh.status, stale.status) == (200, 200)
    assert "x-raftq-consistency" not in fresh.headers
    assert stale.headers["x-raftq-consistency"] == "stale"
