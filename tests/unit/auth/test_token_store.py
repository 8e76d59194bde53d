"""The tokens file: validation and reloading."""

import os
from pathlib import Path

import pytest

from raftq.system.text_files import MAX_FILE_BYTES
from raftq.wire.tokens import MAX_GRANTS, digest_of, entry_text, new_secret
from raftq_cluster.auth.store import TokensError, TokenStore
from raftq_cluster.auth.tokens import parse_grants
from raftq_cluster.core import permissions

SECRET = "rq_first"
OTHER = "rq_second"


def tokens_file(path: Path, *entries: str, mode: int = 0o600) -> Path:
    file = path / "tokens.toml"
    replacement = path / "tokens.new"
    replacement.write_text("\n".join(entries))
    replacement.chmod(mode)
    replacement.replace(file)
    return file


def test_identify_returns_name_and_grants_of_secret(tmp_path: Path) -> None:
    rules = ["read,insert:/mail/*", "all:/mail/out"]
    store = TokenStore(tokens_file(tmp_path, entry_text("mailer", digest_of(SECRET), rules)))
    found = store.identify(SECRET)
    assert found is not None
    assert found[1].name == "mailer"
    assert found[1].grants == (
        ("/mail/*", permissions.READ | permissions.INSERT),
        ("/mail/out", permissions.ALL),
    )


@pytest.mark.parametrize("secret", ["", "rq_", SECRET + "x", SECRET.upper(), "é", "x" * 10_000])
def test_identify_returns_none_for_unknown_secret(tmp_path: Path, secret: str) -> None:
    store = TokenStore(tokens_file(tmp_path, entry_text("a", digest_of(SECRET), ["all:*"])))
    assert store.identify(secret) is None


def test_entry_text_contains_no_secret(tmp_path: Path) -> None:
    secret = new_secret()
    assert secret.removeprefix("rq_") not in entry_text("a", digest_of(secret), ["all:*"])
    assert len(secret) > 40


def test_token_store_skips_byte_order_mark(tmp_path: Path) -> None:
    entry = entry_text("a", digest_of(SECRET), ["all:*"])
    assert TokenStore(tokens_file(tmp_path, "\ufeff" + entry)).identify(SECRET)


def test_token_store_allows_two_secrets_per_name(tmp_path: Path) -> None:
    entries = [entry_text("a", digest_of(secret), ["all:*"]) for secret in (SECRET, OTHER)]
    store = TokenStore(tokens_file(tmp_path, *entries))
    assert store.identify(SECRET) is not None
    assert store.identify(OTHER) is not None


def test_refresh_loads_changed_file(tmp_path: Path) -> None:
    store = TokenStore(tokens_file(tmp_path, entry_text("a", digest_of(SECRET), ["all:*"])))
    before = store.generation
    tokens_file(tmp_path, entry_text("b", digest_of(OTHER), ["read:*"]))
    store.refresh()
    assert store.identify(SECRET) is None
    assert store.identify(OTHER) is not None
    assert store.generation != before


def test_refresh_skips_unchanged_file(tmp_path: Path) -> None:
    store = TokenStore(tokens_file(tmp_path, entry_text("a", digest_of(SECRET), ["all:*"])))
    before = store.generation
    store.refresh()
    assert store.generation == before


@pytest.mark.parametrize("broken", ["[[token]", "[[token]]\nname = 'x'\n", None])
def test_refresh_keeps_tokens_and_logs_once_for_broken_or_missing_file(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, broken: str | None
) -> None:
    file = tokens_file(tmp_path, entry_text("a", digest_of(SECRET), ["all:*"]))
    store = TokenStore(file)
    if broken is None:
        file.unlink()
    else:
        tokens_file(tmp_path, broken)
    store.refresh()
    store.refresh()
    assert store.identify(SECRET) is not None
    assert [record.levelname for record in caplog.records] == ["ERROR"]


@pytest.mark.parametrize(("mode", "warnings"), [(0o600, 0), (0o640, 1), (0o604, 1)])
def test_token_store_warns_about_file_readable_by_others(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, mode: int, warnings: int
) -> None:
    TokenStore(tokens_file(tmp_path, entry_text("a", digest_of(SECRET), ["all:*"]), mode=mode))
    assert [record.levelname for record in caplog.records] == ["WARNING"] * warnings


def test_token_store_allows_group_read_on_file_of_other_user(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    for mode, warnings in ((0o440, 0), (0o444, 1)):
        TokenStore(tokens_file(tmp_path, entry_text("a", digest_of(SECRET), ["all:*"]), mode=mode))
        assert len(caplog.records) == warnings


DIGEST = digest_of(SECRET)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("token = 3", "array"),
        ("[[token]]\nname = 'a'\nsha256 = 'ab'\npermissions = ['all:*']", "64 hexadecimal"),
        (f"[[token]]\nname = 'a b'\nsha256 = '{DIGEST}'\npermissions = ['all:*']", "not a name"),
        (
            f"[[token]]\nname = 'a'\nsha256 = '{DIGEST}'\npermissions = ['write:*']",
            "not one of read",
        ),
        (
            f"[[token]]\nname = 'a'\nsha256 = '{DIGEST}'\npermissions = ['all']",
            "PERMISSION[,PERMISSION...]",
        ),
        (
            f"[[token]]\nname = 'a'\nsha256 = '{DIGEST}'\npermissions = ['all:/a*b']",
            "followed by one *",
        ),
        (
            f"[[token]]\nname = 'a'\nsha256 = '{DIGEST}'\npermissions = ['all:*']\nsecret = 'x'",
            "secret",
        ),
        ("#" * MAX_FILE_BYTES + "##", "larger"),
    ],
)
def test_token_store_rejects_invalid_file_with_reason(tmp_path: Path, text: str, why: str) -> None:
    with pytest.raises(TokensError) as refused:
        TokenStore(tokens_file(tmp_path, text))
    assert why in str(refused.value)


def test_token_store_rejects_duplicate_secret(tmp_path: Path) -> None:
    entries = [entry_text(name, digest_of(SECRET), ["all:*"]) for name in ("a", "b")]
    with pytest.raises(TokensError, match="token 2"):
        TokenStore(tokens_file(tmp_path, *entries))


def test_parse_grants_merges_permissions_per_pattern() -> None:
    assert parse_grants(["read:/a", "claim:/a"]) == (("/a", permissions.READ | permissions.CLAIM),)


def test_parse_grants_limits_pattern_count() -> None:
    with pytest.raises(ValueError, match=str(MAX_GRANTS)):
        parse_grants([f"read:/q{number}" for number in range(MAX_GRANTS + 1)])


ONE = entry_text("one", digest_of(SECRET), ["read,insert:/a"])
TWO = entry_text("two", digest_of(OTHER), ["all:*"])
QUOTA = '[[quota]]\nprefix = "/a"\nmax_tasks = 1'
ISSUER = '[[issuer]]\nurl = "https://id.example"\naudience = "raftq"'
GRANT = '[[issuer.grant]]\nclaim = "groups"\nhas = "ops"\npermissions = ["all:*"]'


@pytest.mark.parametrize(
    ("entries", "is_same"),
    [
        ((QUOTA, "# a comment", TWO, ONE, ISSUER, GRANT), True),
        ((ONE, QUOTA, ISSUER, GRANT), False),
        ((ONE.replace("/a", "/b"), TWO, QUOTA, ISSUER, GRANT), False),
        ((ONE.replace(digest_of(SECRET), digest_of("rq_3")), TWO, QUOTA, ISSUER, GRANT), False),
        ((ONE, TWO, ISSUER, GRANT), False),
        ((ONE, TWO, QUOTA, ISSUER), False),
        (("not TOML",), True),  # the previous tokens stay in use
    ],
)
def test_token_store_digest_changes_with_the_meaning_of_the_file(tmp_path, entries, is_same):
    store = TokenStore(tokens_file(tmp_path, ONE, TWO, QUOTA, ISSUER, GRANT))
    before = store.digest
    tokens_file(tmp_path, *entries)
    store.refresh(always=True)
    assert (store.digest == before) == is_same
