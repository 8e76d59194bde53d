"""Authentication: unauthenticated clients, and reloading the tokens file.

``permissions/test_permissions_matrix.py`` tests what each permission allows.
"""

from pathlib import Path

import pytest
from tests.support.auth.tokens import Tokens, secret_of
from tests.support.in_process import http_node, text_node
from tests.support.in_process.node import ELSEWHERE

from raftq.wire.tokens import BACKUP, PERMISSIONS
from raftq_cluster.servers import connection_limits

pytestmark = pytest.mark.asyncio

CALLER = "caller"
BEARER = ("Authorization", f"Bearer {secret_of(CALLER)}")


@pytest.mark.parametrize("said", ["", "x", "Basic YTpi", "Bearer", "Bearer rq_other"])
async def test_request_requires_known_token(tmp_path: Path, said: str) -> None:
    tokens = Tokens(tmp_path, caller=["all:*"])
    async with http_node.serving(tokens=tokens.store) as node, node.peer() as peer:
        refused = await peer.ask("GET", "/v1/time", ("Authorization", said))
        assert refused.code == "unauthenticated"
        assert (await peer.ask("GET", "/v1/time", BEARER)).status == 200


async def test_generated_ids_are_not_predictable_by_token(tmp_path: Path) -> None:
    """Ids are unique, so a client that could predict them could make other clients' inserts fail."""
    tokens = Tokens(tmp_path, caller=["insert:/x"], other=["insert:/y"])
    async with http_node.serving(tokens=tokens.store) as node, node.peer() as peer:
        last = node.service.new_id()
        guesses = [f"{last[:12]}{number:x}{last[13:]}" for number in range(2, 9)]
        inserts = [{"queue": "/x", "id": guess} for guess in guesses]
        await peer.ask("POST", "/v1/modify", BEARER, document={"inserts": inserts})
        other = ("Authorization", f"Bearer {secret_of('other')}")
        asked = await peer.ask("POST", "/v1/modify", other, document={"inserts": [{"queue": "/y"}]})
        assert asked.status == 200, asked


async def test_pipelined_text_requests_use_preceding_auth(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path, a=["insert:q"], b=["claim:q"])
    async with text_node.serving(tokens=tokens.store) as node, node.peer() as peer:
        await peer.send(
            b"1 enq q 1 x\n2 auth rq_a\n3 enq q 1 x\n4 deq q\n5 auth rq_b\n6 deq q\n"
            b"7 auth wrong\n8 deq q\n9 ping\n"
        )
        lines = sorted(await peer.lines(9))
        words = [line.split()[1] for line in lines]
        assert words == b"error authed enqed error authed deqed error error pong".split()
        assert lines[0].startswith(b"1 error unauthenticated")
        assert lines[3].startswith(b"4 error forbidden")
        assert lines[6].startswith(b"7 error unauthenticated: this token is not known")
        assert lines[7].startswith(b"8 error unauthenticated")


# --- open doors, pages, and tokens that change ---------------------------------------------------


async def test_probes_and_openapi_need_no_token(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path)
    async with http_node.serving(tokens=tokens.store) as node, node.peer() as peer:
        for path in ("/livez", "/readyz", "/openapi.json"):
            assert (await peer.ask("GET", path)).status == 200
        assert (await peer.ask("GET", "/metrics")).status == 401


@pytest.mark.parametrize(
    ("right", "status"), [("read:*", 200), ("admin:*", 200), ("read:/a", 403), ("claim:*", 403)]
)
async def test_metrics_require_node_wide_permission(
    tmp_path: Path, right: str, status: int
) -> None:
    tokens = Tokens(tmp_path, caller=[right])
    async with http_node.serving(tokens=tokens.store) as node, node.peer() as peer:
        assert (await peer.ask("GET", "/v1/time")).status == 401
        answer = await peer.ask("GET", "/metrics", BEARER)
        assert answer.status == status
        assert ("raftq_authentication_failures_total 1.0" in http_node.samples_of(answer.body)) == (
            status == 200
        )


async def test_token_is_ignored_without_authentication() -> None:
    async with http_node.serving() as node, node.peer() as peer:
        assert (await peer.ask("GET", "/v1/time", BEARER)).status == 200
    async with text_node.serving() as text, text.peer() as other:
        assert await other.ask(b"1 auth rq_x\n", 9) == b"1 authed\n"


@pytest.mark.memory_only
async def test_removed_token_loses_permissions_and_waits(tmp_path: Path, store: str) -> None:
    tokens = Tokens(tmp_path, caller=["all:*"], other=["all:*"])
    async with http_node.serving(tokens=tokens.store) as node, node.peer() as peer:
        await peer.send(
            http_node.request(
                "POST", "/v1/claim", [BEARER], document={"queues": ["q"], "wait_ms": 60_000}
            )
        )
        await node.until_waiting()
        tokens.write(other=["all:*"])
        assert (await peer.answer()).code == "unauthenticated"
        if store == ELSEWHERE:  # it reaches the other shard a moment later
            await node.until_waiting(0)
        assert node.service.waiting() == 0
        assert (await peer.ask("GET", "/v1/time", BEARER)).status == 401


async def test_removed_token_loses_open_text_connection(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path, caller=["all:*"])
    async with text_node.serving(tokens=tokens.store) as node, node.peer() as peer:
        claim = b'{"queues":["q"],"wait_ms":60000}'
        assert await peer.ask(b"1 auth rq_caller\n", 9) == b"1 authed\n"
        await peer.send(b"2 call claim %d %b\n" % (len(claim), claim))
        await node.until_waiting()
        tokens.write(other=["all:*"])
        assert (await peer.line()).startswith(b"2 fail unauthenticated ")
        await peer.send(b"3 deq q\n")
        assert (await peer.line()).startswith(b"3 error unauthenticated")


@pytest.mark.memory_only
async def test_changed_permissions_apply_to_waits_and_open_connections(
    tmp_path: Path, store: str
) -> None:
    tokens = Tokens(tmp_path, caller=["claim:*"])
    async with text_node.serving(tokens=tokens.store) as node, node.peer() as peer:
        assert await peer.ask(b"1 auth rq_caller\n", 9) == b"1 authed\n"
        for rid, queue in ((2, b"/a"), (3, b"/b")):
            claim = b'{"queues":["%b"],"wait_ms":60000}' % queue
            await peer.send(b"%d call claim %d %b\n" % (rid, len(claim), claim))
        await node.until_waiting(2)
        tokens.write(caller=["insert,claim:/a"])
        assert (await peer.line()).startswith(b"3 fail forbidden ")
        if store == ELSEWHERE:  # it reaches the other shard a moment later
            await node.until_waiting(1)
        assert node.service.waiting() == 1
        await peer.send(b"4 enq /a 1 x\n")
        lines = sorted(await peer.lines(2))
        assert lines[0].startswith(b"2 ok ")
        assert lines[1].startswith(b"4 enqed ")


async def test_expect_continue_requires_authentication(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path, caller=["all:*"])
    head = b"POST /v1/claim HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: 9\r\n"
    async with http_node.serving(tokens=tokens.store) as node, node.peer() as peer:
        await peer.send(head + b"Content-Type: application/json\r\n\r\n")
        assert (await peer.answer(with_body=False)).status == 401


async def test_unauthenticated_limit_evicts_oldest_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_limits, "MAX_UNAUTHENTICATED", 1)
    tokens = Tokens(tmp_path, caller=["all:*"])
    async with http_node.serving(tokens=tokens.store) as node, node.peer() as known:
        assert (await known.ask("GET", "/v1/time", BEARER)).status == 200
        async with node.peer() as first:
            assert (await first.ask("GET", "/livez")).status == 200
            async with node.peer() as second:
                assert (await second.ask("GET", "/livez")).status == 200
                assert await first.end() == b""
                assert (await known.ask("GET", "/v1/time", BEARER)).status == 200


async def test_permission_names_match_wire() -> None:
    from raftq_cluster.core.permissions import NAMES

    assert tuple(NAMES.values()) == (*PERMISSIONS, BACKUP)
