"""Docs over HTTP: the routes of the v1 dialect."""

import pytest
from tests.support.in_process.http_node import serving
from tests.support.in_process.node import START_MS

pytestmark = [pytest.mark.asyncio, pytest.mark.every_store]


async def test_modify_combines_docs_and_tasks() -> None:
    async with serving() as node, node.peer() as peer:
        document = {
            "inserts": [{"queue": "/q", "id": "t"}],
            "doc_inserts": [
                {"namespace": "/ns", "key": "k", "id": "d", "value": {"n": [None, "é"]}}
            ],
        }
        made = await peer.ask("POST", "/v1/modify", document=document)
        listed = await peer.ask("GET", "/v1/docs?namespace=/ns&key=k")
        counted = await peer.ask("GET", "/v1/namespaces?prefix=/n")
    doc = {
        "namespace": "/ns",
        "id": "d",
        "version": 0,
        "key": "k",
        "secondary_key": "",
        "claimant": "",
        "at": START_MS,
        "created": START_MS,
        "modified": START_MS,
    }
    assert made.document()["docs_inserted"] == [doc]
    assert (made.document()["docs_changed"], made.document()["doc_sets"]) == ([], [])
    assert listed.document()["docs"] == [doc | {"value": {"n": [None, "é"]}}]
    assert counted.document()["namespaces"] == [{"name": "/ns", "docs": 1, "claimed": 0, "sets": 1}]


async def test_doc_sets_are_claimed_renewed_and_released() -> None:
    async with serving() as node, node.peer() as peer:
        claim = {"sets": [{"namespace": "/ns", "key": "k"}], "claimant": "w1", "lease_ms": 5_000}
        claimed = (await peer.ask("POST", "/v1/docs/claim", document=claim)).document()
        assert claimed["docs"] == []
        (held,) = claimed["sets"]
        assert held == {
            "namespace": "/ns",
            "key": "k",
            "version": 1,
            "claimant": "w1",
            "at": START_MS + 5_000,
            "docs": 0,
        }
        other = await peer.ask("POST", "/v1/docs/claim", document=claim | {"claimant": "w2"})
        assert (other.status, other.code) == (409, "dependency")
        assert other.document()["failed"] == [
            {
                "part": "doc_claim",
                "index": 0,
                "id": "",
                "reason": "claimed",
                "version": 1,
                "claimant": "w1",
                "until": START_MS + 5_000,
                "namespace": "/ns",
                "key": "k",
            }
        ]
        lease = {"namespace": "/ns", "key": "k", "version": 1, "lease_ms": 0}
        document = {"claimant": "w1", "doc_leases": [lease]}
        (back,) = (await peer.ask("POST", "/v1/modify", document=document)).document()["doc_sets"]
    assert (back["version"], back["claimant"]) == (2, "")


async def test_claim_docs_retry_with_key_is_applied_once() -> None:
    async with serving() as node, node.peer() as peer:
        document = {"sets": [{"namespace": "/ns", "key": "k"}]}
        key = ("Idempotency-Key", "k1")
        first = await peer.ask("POST", "/v1/docs/claim", key, document=document)
        again = await peer.ask("POST", "/v1/docs/claim", key, document=document)
    assert first.document() == again.document()


async def test_modify_dry_run_with_docs_changes_nothing() -> None:
    async with serving() as node, node.peer() as peer:
        document = {"dry_run": True, "doc_inserts": [{"namespace": "/ns", "key": "k"}]}
        foretold = await peer.ask("POST", "/v1/modify", document=document)
        listed = await peer.ask("GET", "/v1/docs?namespace=/ns&id=a&id=b&limit=5&omit_values=true")
    assert len(foretold.document()["docs_inserted"]) == 1
    assert listed.document()["docs"] == []


@pytest.mark.parametrize(
    "query", ["", "?namespace=", "?namespace=a%20b", "?namespace=/n&limit=0", "?namespace=/n&x=1"]
)
async def test_docs_rejects_invalid_query(query: str) -> None:
    async with serving() as node, node.peer() as peer:
        answer = await peer.ask("GET", f"/v1/docs{query}")
    assert (answer.status, answer.code) == (400, "invalid")


async def test_claim_docs_with_if_free_is_refused_for_the_holder() -> None:
    async with serving() as node, node.peer() as peer:

        async def claim(**if_free: bool) -> int:
            sets = [
                {"namespace": "/ns", "key": key, "if_free": flag} for key, flag in if_free.items()
            ]
            return (await peer.ask("POST", "/v1/docs/claim", document={"sets": sets})).status

        assert await claim(a=True) == 200
        assert await claim(b=True, a=True) == 409
        assert await claim(b=True, a=False) == 200
        node.pass_time(30_000)
        assert await claim(a=True) == 200
