"""Where a node sends its requests to a provider, and what it makes of a broken response."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from http.client import IncompleteRead
from typing import Any
from unittest import mock
from urllib.request import HTTPSHandler

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from tests.support.auth.oidc_provider import URL

from raftq import AsyncClient, RaftqError
from raftq_cluster.auth.issuer import (
    Issuer,
    IssuerEntry,
    ProviderUnavailableError,
    fetch_from_provider,
)
from raftq_cluster.auth.policy_agent import PolicyAgent
from raftq_cluster.auth.tokens import Principal

pytestmark = pytest.mark.real_time

ENTRY = IssuerEntry(URL, "raftq")
UNSAFE = ["http://login.example.org/keys", "ftp://localhost/keys", "file://localhost/keys"]


def redirecting_to(url: str) -> Any:
    """Answer the first request over TLS with a redirect, and the second with a body."""
    redirect = mock.MagicMock(code=302, info=lambda: {"location": url})
    answer = mock.MagicMock(code=200)
    answer.__enter__.return_value.read.return_value = b"keys"
    return mock.patch.object(HTTPSHandler, "https_open", side_effect=[redirect, answer])


@pytest.mark.parametrize("url", UNSAFE)
def test_fetch_from_provider_rejects_non_https_url(url: str) -> None:
    with pytest.raises(ValueError, match="does not begin with https://"):
        fetch_from_provider(ENTRY, url)


@pytest.mark.parametrize("url", UNSAFE[:2])  # urllib itself follows no redirect to a file
def test_fetch_from_provider_rejects_redirect_to_non_https(url: str) -> None:
    with redirecting_to(url), pytest.raises(ValueError, match="does not begin with https://"):
        fetch_from_provider(ENTRY, URL)


def test_fetch_from_provider_follows_https_redirect() -> None:
    with redirecting_to(f"{URL}/keys"):
        assert fetch_from_provider(ENTRY, URL) == b"keys"


@pytest.mark.asyncio
async def test_exchange_treats_truncated_response_as_no_response() -> None:
    provider = Issuer(ENTRY, mock.Mock(side_effect=IncompleteRead(b"")), lambda: 0.0)
    with pytest.raises(ProviderUnavailableError, match="is unreachable from this node"):
        await provider.exchange({}, "192.0.2.1")


@asynccontextmanager
async def recording(status: int = 200) -> AsyncIterator[tuple[str, list[Any]]]:
    """Serve ``{}`` on loopback. Yield the server's URL, and a list of the headers of its requests."""
    requests: list[Any] = []

    async def respond(request: web.BaseRequest) -> web.Response:
        requests.append(request.headers)
        await request.read()
        return web.json_response({}, status=status)

    async with RawTestServer(respond) as server:
        yield str(server.make_url("")), requests


@pytest.mark.asyncio
async def test_fetch_from_provider_sends_headers_that_providers_accept() -> None:
    """Firewalls refuse urllib's ``User-Agent``: https://github.com/jpadilla/pyjwt/issues/1121.

    Kubernetes needs the type of a key set: https://github.com/ramosbugs/openidconnect-rs/issues/238.
    """
    async with recording() as (url, requests):
        await asyncio.to_thread(fetch_from_provider, ENTRY, url)
    assert requests[0]["User-Agent"] == "raftq"
    assert {"application/json", "application/jwk-set+json"} <= {*requests[0]["Accept"].split(", ")}


@pytest.mark.asyncio
@pytest.mark.parametrize("status", [408, 429, 503])
async def test_exchange_treats_temporary_error_as_no_response(status: int) -> None:
    """429 is a rate limit (RFC 6585, section 4), and says nothing about the code or the refresh token."""
    provider = Issuer(ENTRY, fetch_from_provider, lambda: 0.0)
    async with recording(status) as (provider.metadata.token_endpoint, _):
        with pytest.raises(ProviderUnavailableError, match=f"HTTP Error {status}"):
            await provider.exchange({}, "192.0.2.1")


@pytest.mark.asyncio
async def test_no_secret_goes_to_a_proxy_in_plain_text(monkeypatch: pytest.MonkeyPatch) -> None:
    """urllib exempts neither loopback nor networks: see ``proxy_bypass_environment`` in CPython's urllib/request.py."""
    async with recording() as (url, requests), recording() as (proxy, proxied):
        monkeypatch.setenv("RAFTQ_TOKEN", "secret")
        monkeypatch.setenv("http_proxy", proxy)
        monkeypatch.setenv("no_proxy", "127.0.0.0/8")
        await asyncio.to_thread(fetch_from_provider, ENTRY, url, b"refresh_token=secret")
        agent = PolicyAgent(url.replace("//", "//node:secret@"))
        await agent.allows(Principal("ada", ()), "", [])
        await agent.close()
        async with AsyncClient(url) as client:
            with suppress(RaftqError):
                await client.queues()
    assert (len(requests), proxied) == (3, [])


@pytest.mark.asyncio
async def test_fetch_from_provider_tunnels_through_https_proxy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with recording(403) as (proxy, proxied):
        monkeypatch.setenv("https_proxy", proxy)
        monkeypatch.setenv("no_proxy", "")
        monkeypatch.setattr("raftq_cluster.auth.issuer._LOCAL_HOSTS", frozenset())
        url = proxy.replace("http:", "https:")
        with pytest.raises(OSError, match="Tunnel connection failed: 403"):
            await asyncio.to_thread(fetch_from_provider, ENTRY, url, b"refresh_token=secret")
    assert len(proxied) == 1
