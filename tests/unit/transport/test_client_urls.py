"""Addresses of a cluster."""

import pytest

from raftq import AsyncClient, InvalidRequest
from raftq.transport.urls import Address, parse_urls, split_secret


@pytest.mark.parametrize(
    ("text", "addresses"),
    [
        ("raftq://a:1", [("raftq", "a", 1)]),
        ("raftq://a", [("raftq", "a", 7979)]),
        ("http://a/", [("http", "a", 7677)]),
        ("raftq://a:1,b:2, c:3", [("raftq", "a", 1), ("raftq", "b", 2), ("raftq", "c", 3)]),
        ("raftq://a:1,raftq://b:2", [("raftq", "a", 1), ("raftq", "b", 2)]),
        ("raftq://a:1,a:1", [("raftq", "a", 1)]),
        ("raftqs://a", [("raftqs", "a", 7979)]),
        ("https://a,b:1", [("https", "a", 7677), ("https", "b", 1)]),
        ("http://[::1]:5,[::2]", [("http", "::1", 5), ("http", "::2", 7677)]),
    ],
)
def test_parse_urls_keeps_order(text, addresses):
    assert parse_urls(text) == [Address(*address) for address in addresses]


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("a:1", "must begin with"),
        ("ftp://a:1", "must begin with"),
        ("raftq://a:1,raftqs://b:2", "the same scheme"),
        ("raftq://", "HOST:PORT"),
        ("raftq://a:1,,b:2", "HOST:PORT"),
        ("raftq://::1:5", "HOST:PORT"),
        ("raftq://[::1", "HOST:PORT"),
        ("raftq://[::1]80", "HOST:PORT"),
        ("raftq://a b:1", "HOST:PORT"),
        ("raftq://a:1,me@b:1", "HOST:PORT"),
        ("raftqs://one@a,raftqs://two@b", "one token"),
        ("http://a:1/ui/", "without a path"),
        ("raftq://a:0", "not a valid port"),
        ("raftq://a:65536", "not a valid port"),
        ("raftq://a:x", "not a valid port"),
        ("raftq://a:1,http://b:2", "the same scheme"),
        ("raftq://" + ",".join(f"a{n}" for n in range(65)), "more than 64"),
    ],
)
def test_client_rejects_invalid_url_with_reason(text, why):
    with pytest.raises(InvalidRequest, match=why):
        AsyncClient(text)


def test_split_secret_falls_back_to_environment_then_default(monkeypatch):
    monkeypatch.delenv("RAFTQ_URL", raising=False)
    assert split_secret(None) == ("raftq://127.0.0.1:7979", "")
    monkeypatch.setenv("RAFTQ_URL", "http://n1,n2")
    assert split_secret(None) == ("http://n1,n2", "")


def test_address_str_is_url():
    assert str(Address("raftq", "::1", 5)) == "raftq://[::1]:5"
    assert str(Address("http", "n1", 5)) == "http://n1:5"


@pytest.mark.parametrize(
    ("text", "places", "secret"),
    [
        ("raftqs://a:1,b:2", "raftqs://a:1,b:2", ""),
        ("raftqs://rq_x@a:1,b:2", "raftqs://a:1,b:2", "rq_x"),
        ("raftqs://rq_x@a:1,raftqs://rq_x@b:2", "raftqs://a:1,raftqs://b:2", "rq_x"),
    ],
)
def test_split_secret_extracts_token(text, places, secret):
    assert split_secret(text) == (places, secret)


@pytest.mark.parametrize(
    "text",
    [
        "bad://rq_secret@a", "raftqs://rq_secret@a:x", "raftqs://rq_secret@", "raftqs://a,rq_secret@b",
        "raftqs://x/rq_secret@a", "raftqs://u:x/rq_secret@a", "raftqs://x@rq_secret@a", "rq_secret@a",
        "raftqs://rq_secret,x@a", "raftqs://u:rq_secret,x@a",
    ],
)  # fmt: skip
def test_url_errors_hide_token(text):
    with pytest.raises(InvalidRequest) as refused:
        AsyncClient(text)
    assert "rq_secret" not in str(refused.value)
