"""Single sign-on: what the dashboard sends to a node, and failures between node and provider."""

import asyncio
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlencode, urlsplit

import pytest
from tests.support.auth.oidc_provider import LIFE_S, NOW_S, URL, SignOn
from tests.support.in_process.http_node import JSON, Answer, Peer, serving

from raftq.testing.clock import settle
from raftq_cluster.auth.issuer import (
    MAX_SIGN_INS_PER_ADDRESS,
    Issuer,
    IssuerEntry,
    ProviderUnavailableError,
)
from raftq_cluster.auth.signed_tokens import SignedTokens
from raftq_cluster.auth.store import TokenStore

pytestmark = pytest.mark.asyncio

PAGE = "https://queue1.example.org/ui/sign-in.html"
VERIFIER = "dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk"  # of RFC 7636, appendix B
GRANT = '[[issuer.grant]]\nclaim = "groups"\nhas = "mailers"\npermissions = ["read:/mail/*"]\n'
CHALLENGE = "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM"


async def store_of(
    provider: SignOn, folder: Path, more: str = 'client_id = "raftq-web"'
) -> TokenStore:
    path = folder / "tokens.toml"
    path.write_text(
        f'[[issuer]]\nurl = "{URL}"\naudience = "raftq"\nname = "email"\n{more}\n{GRANT}'
    )
    signed = SignedTokens(provider.answer, lambda: provider.now_s, lambda: provider.now_s)
    store = TokenStore(path, signed)
    await signed.issuers[URL].read_keys()
    return store


async def ask(peer: Peer, **fields: str) -> Answer:
    return await peer.ask("POST", "/ui/sign-in", JSON, document={"issuer": URL, **fields})


def code_of(provider: SignOn, **changed: str) -> dict[str, str]:
    """Go to the provider as the dashboard does, and return what it then sends."""
    query = {
        "client_id": "raftq-web", "redirect_uri": PAGE, "state": "s", "nonce": CHALLENGE, "code_challenge": CHALLENGE,
    }  # fmt: skip
    answer = parse_qs(urlsplit(provider.authorize(urlencode(query | changed))).query)
    return {"code": answer["code"][0], "code_verifier": VERIFIER, "redirect_uri": PAGE}


async def test_sign_in_exchanges_code_for_refreshable_token_valid_on_all_nodes(
    tmp_path: Path,
) -> None:
    provider = SignOn()
    store = await store_of(provider, tmp_path)
    async with serving(tokens=store) as node, node.peer() as peer:
        first = (await ask(peer, **code_of(provider))).document()
        provider.now_s += LIFE_S
        provider.change_key("k2")
        second = (await ask(peer, refresh_token=first["refresh_token"])).document()
        token = ("Authorization", f"Bearer {second['token']}")
        who = (await peer.ask("GET", "/v1/token", token)).document()
        late = await ask(peer, refresh_token=first["refresh_token"])
    assert (first["name"], who["name"]) == ("ada@example.org", "ada@example.org")
    assert (late.code, late.document()["detail"]) == (
        "unauthenticated", "login.example.org refuses: invalid_grant",
    )  # fmt: skip


async def test_sign_in_succeeds_during_flood_without_token(tmp_path: Path) -> None:
    provider = SignOn()
    async with serving(tokens=await store_of(provider, tmp_path)) as node:
        flood = [(await asyncio.open_connection(*node.server.address))[1] for _ in range(50)]
        for writer in flood:
            writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n" * 2_000)
        async with node.peer() as peer:
            answer = await ask(peer, **code_of(provider))
        for writer in flood:
            writer.transport.abort()
    assert answer.document()["name"] == "ada@example.org"


@pytest.mark.real_time
async def test_sign_in_queue_is_bounded_for_each_address() -> None:
    release = threading.Event()

    def slow_provider(*_: Any, **__: Any) -> bytes:
        release.wait()
        return b"response"

    issuer = Issuer(IssuerEntry(URL, "raftq"), slow_provider, lambda: 0.0)
    try:
        for _ in range(MAX_SIGN_INS_PER_ADDRESS):
            abandoned = asyncio.create_task(issuer.exchange({}, "attacker"))
            await settle()
            abandoned.cancel()
        with pytest.raises(ProviderUnavailableError, match="too many sign-ins"):
            await issuer.exchange({}, "attacker")
        real = asyncio.create_task(issuer.exchange({}, "user"))
        await settle()
    finally:
        release.set()
    assert await real == b"response"


def of_another_sign_in(provider: SignOn) -> dict[str, str]:
    return code_of(provider, nonce="another")


def with_a_wrong_verifier(provider: SignOn) -> dict[str, str]:
    return code_of(provider) | {"code_verifier": "guessed"}


def with_a_clock_behind(provider: SignOn) -> dict[str, str]:
    provider.claims["exp"] = NOW_S - 3_600
    return code_of(provider)


def with_many_groups(provider: SignOn) -> dict[str, str]:
    provider.claims["groups"] = ["g" * 36] * 200
    return code_of(provider)


def of_another_provider(provider: SignOn) -> dict[str, str]:
    return code_of(provider) | {"issuer": "https://other.example.org"}


@pytest.mark.parametrize(
    ("given", "why"),
    [
        (of_another_sign_in, "the token of login.example.org belongs to another sign-in"),
        (with_a_wrong_verifier, "login.example.org refuses: this code is not yours"),
        (with_a_clock_behind, "this token expired 3600 s ago, by the clock of this node"),
        (with_many_groups, "the token of login.example.org is longer than 8000 characters"),
        (of_another_provider, "the tokens file has no client_id for 'https://other.example.org'"),
    ],
)
async def test_sign_in_rejection_gives_reason(
    tmp_path: Path, given: Callable[[SignOn], dict[str, str]], why: str
) -> None:
    provider = SignOn()
    store = await store_of(provider, tmp_path)
    async with serving(tokens=store) as node, node.peer() as peer:
        answer = await ask(peer, **given(provider))
    assert answer.code == "unauthenticated"
    assert answer.document()["detail"].startswith(why)


async def test_sign_in_survives_provider_outage(tmp_path: Path) -> None:
    provider = SignOn()
    store = await store_of(provider, tmp_path)
    provider.is_away = True
    async with serving(tokens=store) as node, node.peer() as peer:
        answer = await ask(peer, refresh_token="r0")
    assert (answer.code, answer.document()["retryable"]) == ("unavailable", True)
    assert "login.example.org is unreachable from this node" in answer.document()["detail"]


@pytest.mark.parametrize(
    ("about", "more", "wanted"),
    [
        ({}, "", {"scope": "openid profile email groups"}),
        ({"scopes_supported": ["openid", "groups"]}, "", {"scope": "openid groups"}),
        # A provider need not list all scopes that it supports (OpenID Connect Discovery 1.0, section 3).
        ({"scopes_supported": ["email"]}, "", {"scope": "openid email"}),
        ({"scopes_supported": ["openid"]}, 'scope = "openid teams"', {"scope": "openid teams"}),
        (
            {"claims_parameter_supported": True},
            "",
            {"claims": '{"id_token":{"email":null,"groups":null,"email_verified":null}}'},
        ),
    ],
)
async def test_providers_endpoint_returns_authorization_parameters(
    tmp_path: Path, about: dict[str, Any], more: str, wanted: dict[str, str]
) -> None:
    provider = SignOn()
    provider.about = about
    store = await store_of(provider, tmp_path, f'client_id = "raftq-web"\n{more}')
    async with serving(tokens=store) as node, node.peer() as peer:
        (found,) = (await peer.ask("GET", "/ui/providers")).document()
    assert found["authorization_endpoint"] == f"{URL}/authorize"
    assert ({"client_id": "raftq-web"} | wanted).items() <= found["parameters"].items()


@pytest.mark.parametrize("field", ["authorization_endpoint", "end_session_endpoint"])
@pytest.mark.parametrize(
    ("address", "is_safe"),
    [
        ("https://login.example.org/x", True),
        ("http://localhost:8080/x", True),
        ("http://login.example.org/x", False),
        ("http://login.example.org\\@localhost/x", False),
        ("javascript:void(0)", False),
        ("https://[", False),
    ],
)
async def test_providers_endpoint_returns_only_https_addresses(
    tmp_path: Path, field: str, address: str, is_safe: bool
) -> None:
    provider = SignOn()
    provider.about = {field: address}
    store = await store_of(provider, tmp_path)
    async with serving(tokens=store) as node, node.peer() as peer:
        (found,) = (await peer.ask("GET", "/ui/providers")).document()
        who = await peer.ask("GET", "/v1/token", ("Authorization", f"Bearer {provider.token()}"))
    assert (found[field], who.status) == (address if is_safe else "", 200)


async def test_sign_in_is_unavailable_without_client_id_or_tokens(
    tmp_path: Path,
) -> None:
    for tokens in (await store_of(SignOn(), tmp_path, more=""), None):
        async with serving(tokens=tokens) as node, node.peer() as peer:
            assert (await peer.ask("GET", "/ui/providers")).document() == []
            assert (await ask(peer, refresh_token="r0")).status in (401, 404)
