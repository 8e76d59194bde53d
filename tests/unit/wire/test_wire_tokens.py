"""Tokens as text: secrets, entries, and what may stand in them."""

import tomllib

import pytest

from raftq.wire.tokens import (
    MAX_GRANTS,
    MAX_PATTERN_BYTES,
    PERMISSIONS,
    check_name,
    digest_of,
    entry_text,
    new_secret,
    parse_permissions,
)


def test_new_secret_is_long_and_unique() -> None:
    secrets = {new_secret() for _ in range(100)}
    assert len(secrets) == 100
    assert all(len(secret) == 46 and secret.startswith("rq_") for secret in secrets)


def test_digest_of_is_hex_sha256() -> None:
    assert digest_of("abc") == ("ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad")


@pytest.mark.parametrize("name", ["a", "mail.worker@host-1_x", "9" * 64])
def test_check_name_accepts_valid_name(name: str) -> None:
    check_name(name)


@pytest.mark.parametrize("name", ["", " ", "a b", "-a", "a\n", 'a"', "é", "9" * 65])
def test_check_name_rejects_invalid_name(name: str) -> None:
    with pytest.raises(ValueError, match="is not a name"):
        check_name(name)


def test_parse_permissions_merges_per_pattern_and_expands_all() -> None:
    assert parse_permissions(["read:/a", "claim, read:/a", "all:b*"]) == {
        "/a": {"read", "claim"},
        "b*": set(PERMISSIONS),
    }


@pytest.mark.parametrize(
    ("texts", "why"),
    [
        (["read"], "is not PERMISSION"),
        (["read,backup:/shop/*"], "a backup has all queues"),
        (["read:"], "is not PERMISSION"),
        (["read:a b"], "is not PERMISSION"),
        (["read:a\x07"], "is not PERMISSION"),
        ([":a"], "'' is not one of read, insert"),
        (["write:a"], "'write' is not one of read, insert"),
        (["read:a*b"], r"followed by one \*"),
        (["read:" + "é" * (MAX_PATTERN_BYTES // 2 + 1)], "longer than"),
        ([f"read:{number}" for number in range(MAX_GRANTS + 1)], "more than"),
    ],
)
def test_parse_permissions_rejects_invalid_text(texts: list[str], why: str) -> None:
    with pytest.raises(ValueError, match=why):
        parse_permissions(texts)


def test_entry_text_is_valid_toml_for_any_pattern() -> None:
    permissions = ['read:/a"b\\c', "all:*"]
    (entry,) = tomllib.loads(entry_text("a", digest_of("x"), permissions))["token"]
    assert entry == {"name": "a", "sha256": digest_of("x"), "permissions": permissions}
