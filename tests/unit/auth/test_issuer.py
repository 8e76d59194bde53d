"""Where a node sends its requests to a provider, and what it makes of a broken response."""

from http.client import IncompleteRead
from typing import Any
from unittest import mock
from urllib.request import HTTPSHandler

import pytest
from tests.support.auth.oidc_provider import URL

from raftq_cluster.auth.issuer import (
    Issuer,
    IssuerEntry,
    ProviderUnavailableError,
    fetch_from_provider,
)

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
