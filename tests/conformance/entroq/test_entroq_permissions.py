"""Tokens over EntroQ's dialect: what each client can see. See also ``permissions/test_permissions_matrix.py``."""

import json
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from tests.support.auth.tokens import Tokens, all_but, secret_of
from tests.support.in_process.http_node import Answer, Header, Peer, serving
from tests.support.in_process.node import MEMORY, RAFT, current_store
from tests.support.waiting import until

from raftq_cluster.dialects.entroq.routes import ROUTES

pytestmark = [pytest.mark.asyncio, pytest.mark.memory_only]

P2 = ("entroq-protocol", "2")
STREAM = ("Content-Type", "application/connect+json")
LISTING = {"queue": "/a"}
TASK = {"id": "in-a", "queue": "/a"}
DOC = {"namespace": "/n", "id": "doc"}


def changed(new: dict[str, Any], **fields: Any) -> dict[str, Any]:
    return {"changes": [{"oldId": TASK, "newData": {"queue": "/a", **new}, **fields}]}


def claim_of(*sets: dict[str, Any], **fields: Any) -> dict[str, Any]:
    return {"claimQuery": {"claimant": "me", "sets": [{"set": item} for item in sets], **fields}}


K = {"namespace": "/n", "key": "k"}


async def over_rest(peer: Peer, method: str, message: dict[str, Any], *headers: Header) -> Answer:
    (route,) = (route for route in ROUTES if route.method == method)
    return await peer.ask("POST", f"/api/v0{route.path}", P2, *headers, document=message)


def bearer(name: str) -> Header:
    return ("Authorization", f"Bearer {secret_of(name)}")


async def fill(peer: Peer) -> None:
    message = {"inserts": [{"queue": "/a", "id": "in-a"}, {"queue": "/b"}],
               "docInserts": [{"namespace": "/n", "id": "doc", "key": "k"}]}  # fmt: skip
    assert (await over_rest(peer, "Modify", message, bearer("owner"))).status == 200


async def asked(folder: Path, message: dict[str, Any], permissions: Sequence[str]) -> Answer:
    tokens = Tokens(folder, owner=["all:*"], caller=permissions)
    async with serving(tokens=tokens.store) as node, node.peer() as peer:
        await fill(peer)
        return await over_rest(peer, "Modify", message, bearer("caller"))


@pytest.mark.parametrize("part", ["changes", "deletes", "depends"])
async def test_modify_reports_unreadable_task_as_missing_in_every_case(
    tmp_path: Path, part: str
) -> None:
    details = []
    for id_, version, queue in (
        ("in-a", 0, "/a"), ("in-a", 7, "/a"), ("in-a", 0, "/b"), ("nowhere", 0, "/a")
    ):  # fmt: skip
        target = {"id": id_, "version": version, "queue": queue}
        parts: Any = {"oldId": target, "newData": {"queue": queue}} if part == "changes" else target
        permissions = ["insert,claim,change,delete:/b"]
        answer = await asked(tmp_path, {part: [parts]}, permissions)
        assert answer.status == 409, answer
        document = json.dumps(answer.document()).replace(f'"{id_}"', '"ID"')
        details.append(document.replace(f": {version},", ": V,").replace(f'"{queue}"', '"Q"'))
    assert len(set(details)) == 1, details


@pytest.mark.parametrize("path", ["/tasks/stream?queue=/a", "/tasks?taskId=in-a"])
async def test_tasks_by_stream_or_id_require_read_permission(tmp_path: Path, path: str) -> None:
    tokens = Tokens(tmp_path, owner=["all:*"], reader=["read:/a"], caller=all_but("read"))
    async with serving(tokens=tokens.store) as node, node.peer() as peer:
        await fill(peer)
        assert b"in-a" in (await peer.ask("GET", f"/api/v0{path}", bearer("reader"))).body
        refused = await peer.ask("GET", f"/api/v0{path}", bearer("caller"))
        assert b"in-a" not in refused.body
        assert (await peer.ask("GET", f"/api/v0{path}")).status == 401


async def test_connect_stream_ends_with_permission_error(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path, owner=["all:*"], caller=all_but("read"))
    body = json.dumps(LISTING).encode()
    framed = struct.pack(">BI", 0, len(body)) + body
    async with serving(tokens=tokens.store) as node, node.peer() as peer:
        await fill(peer)
        for headers, code in (
            ((bearer("caller"),), b"permission_denied"),
            ((), b"unauthenticated"),
        ):
            answer = await peer.ask(
                "POST", "/api.EntroQ/StreamTasks", STREAM, *headers, body=framed
            )
            assert answer.status == 200
            assert code in answer.body
            assert b"in-a" not in answer.body


async def test_claim_docs_reports_held_set_to_claim_only_token(
    tmp_path: Path,
) -> None:
    tokens = Tokens(tmp_path, owner=["all:*"], caller=["claim:/n"])
    async with serving(tokens=tokens.store) as node, node.peer() as peer:
        await fill(peer)
        message = claim_of(K, durationMs=9_000, claimant="other")
        assert (await over_rest(peer, "ClaimDocs", message, bearer("owner"))).status == 200
        answer = await over_rest(peer, "ClaimDocs", claim_of(K, durationMs=9_000), bearer("caller"))
        assert (answer.status, answer.document()["code"]) == (409, 10), answer
        assert answer.document()["details"][1]["docId"]["key"] == "k"


@pytest.mark.parametrize(
    ("permissions", "value"),
    [
        ("change:/a", None),
        ("read,change:/a", "v"),
        ("claim,change:/a", "v"),
        ("change,claim:*", "v"),
    ],
)
@pytest.mark.parametrize("store", [MEMORY, RAFT], indirect=True)  # Raft has the value on disk
async def test_modify_response_shows_value_only_with_permission(
    tmp_path: Path, permissions: str, value: str | None
) -> None:
    tokens = Tokens(tmp_path, owner=["all:*"], caller=[permissions])
    async with serving(tokens=tokens.store) as node, node.peer() as peer:
        inserts = {"inserts": [{"queue": "/a", "id": "in-a", "value": "v"}]}
        await over_rest(peer, "Modify", inserts, bearer("owner"))
        await until(lambda: current_store() == MEMORY or node.service.load().stored_bytes > 0)
        message = changed({"byMs": 9_000}, mode="CHANGE_LEASE")
        answer = await over_rest(peer, "Modify", message, bearer("caller"))
        assert answer.document()["changed"][0]["value"] == value


async def test_generated_ids_do_not_reveal_idempotency_keys_of_others(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path, owner=["all:*"], caller=["insert:/x"])
    async with serving(tokens=tokens.store) as node, node.peer() as peer:
        last = node.service.new_id()
        number = int(last[12:], 16)
        for guess in range(1, 9):
            document = {"inserts": [{"queue": "/x", "id": f"x{guess}"}],
                        "idempotency_key": f"entroq.{last[:12]}{number + guess:x}"}  # fmt: skip
            answer = await peer.ask("POST", "/v1/modify", bearer("caller"), document=document)
            assert answer.status == 200
        await fill(peer)
