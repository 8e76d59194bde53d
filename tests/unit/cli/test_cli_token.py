"""``raftq token new``: the secret on stdout, its entry in the file, and never the one in the other."""

import os
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stdout
from unittest.mock import AsyncMock, Mock

import pytest
from tests.support.client.raftq_command import invoke
from tests.support.client.recording_client import RecordingClient

from raftq.cli.main import root
from raftq.cli.subcommands.token import _append
from raftq_cluster.auth.store import TokenStore
from raftq_cluster.core import permissions


def new(*arguments):
    return invoke(RecordingClient(), "token", "new", *arguments)


@pytest.mark.parametrize("line", ["token new shop", "export - --url http://127.0.0.1:1"])
def test_secret_output_makes_its_file_private(tmp_path, monkeypatch, line):
    monkeypatch.setattr("raftq.client.backup.export", AsyncMock(return_value=[]))
    path = tmp_path / "out"
    with path.open("w", encoding="utf-8") as file, redirect_stdout(file):
        path.chmod(0o664)
        with pytest.raises(SystemExit, match="0"):
            root.main(line.split())
    assert path.stat().st_mode & 0o777 == 0o600


def test_token_new_warns_if_its_output_belongs_to_another_user(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(os, "fchmod", Mock(side_effect=PermissionError))
    path = tmp_path / "out"
    with path.open("w", encoding="utf-8") as file, redirect_stdout(file):
        path.chmod(0o644)
        with pytest.raises(SystemExit, match="0"):
            root.main(["token", "new", "shop"])
    assert "chmod 600" in capsys.readouterr().err


def test_token_new_names_the_line_of_a_malformed_file(tmp_path):
    file = tmp_path / "tokens.toml"
    file.write_text("# Zoë\n```toml\n", "utf-8")
    ran = new("shop", "--file", str(file))
    assert (ran.code, ran.out, "line 2" in ran.err) == (2, "", True)


def test_token_new_prints_only_secret_that_node_accepts(tmp_path):
    file = tmp_path / "tokens.toml"
    ran = new("mailer", "--grant", "claim,delete:/mail/*", "--file", str(file))
    assert ran.code == 0
    secret = ran.out.rstrip("\n")
    assert re.fullmatch(r"rq_[A-Za-z0-9_-]{43}", secret)
    assert secret not in file.read_text()
    assert secret not in ran.err
    _, principal = TokenStore(file).identify(secret)
    assert principal[:2] == ("mailer", (("/mail/*", permissions.CLAIM | permissions.DELETE),))


def test_token_new_creates_owner_only_file_and_appends(tmp_path):
    file = tmp_path / "tokens.toml"
    secrets = [new(name, "--grant", "all:*", "--file", str(file)).out.strip() for name in "ab"]
    assert file.stat().st_mode & 0o777 == 0o600
    store = TokenStore(file)
    assert [store.identify(secret)[1].name for secret in secrets] == ["a", "b"]
    assert [path.name for path in tmp_path.iterdir()] == ["tokens.toml"]


def test_token_new_keeps_existing_content_and_mode(tmp_path):
    file = tmp_path / "tokens.toml"
    file.write_text("# ours\n")
    file.chmod(0o640)
    new("a", "--grant", "all:*", "--file", str(file))
    assert file.read_text().startswith("# ours\n\n[[token]]\n")
    assert file.stat().st_mode & 0o777 == 0o640


def test_token_new_without_file_prints_entry_to_stderr(tmp_path):
    ran = new("a", "--grant", "read:q")
    (tmp_path / "tokens.toml").write_text(ran.err)
    (tmp_path / "tokens.toml").chmod(0o600)
    assert TokenStore(tmp_path / "tokens.toml").identify(ran.out.strip())[1].name == "a"


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (("a b", "--grant", "all:*"), "is not a name"),
        (("a", "--grant", "all"), "is not PERMISSION"),
        (("a", "--grant", "write:*"), "not one of read, insert"),
        (("a", "--grant", "read:/a*b"), "followed by one *"),
        (("a", "--grant", "read:" + "q" * 300), "longer than 256 bytes"),
    ],
)
def test_token_new_rejects_invalid_token(tmp_path, arguments, why):
    file = tmp_path / "tokens.toml"
    ran = new(*arguments, "--file", str(file))
    assert (ran.code, ran.out) == (2, "")
    assert why in ran.err
    assert not file.exists()


def test_token_new_prints_no_secret_if_file_is_unwritable(tmp_path):
    ran = new("a", "--grant", "all:*", "--file", str(tmp_path / "none" / "tokens.toml"))
    assert (ran.code, ran.out) == (2, "")
    assert "No such file or directory" in ran.err


def test_token_without_subcommand_shows_help():
    assert "new" in invoke(RecordingClient(), "token").out


def test_token_new_keeps_owner_and_mode_regardless_of_umask(tmp_path):
    file = tmp_path / "tokens.toml"
    file.write_text("# ours\n")
    file.chmod(0o640)
    if os.geteuid() == 0:
        os.chown(file, 10_001, 10_002)
    before = file.stat()
    umask = os.umask(0o077)
    try:
        assert new("a", "--file", str(file)).code == 0
    finally:
        os.umask(umask)
    after = file.stat()
    assert (after.st_uid, after.st_gid, after.st_mode) == (
        before.st_uid,
        before.st_gid,
        before.st_mode,
    )


def test_token_new_follows_symlink(tmp_path):
    file, link = tmp_path / "tokens.toml", tmp_path / "link.toml"
    file.touch()
    link.symlink_to(file)
    new("a", "--grant", "all:*", "--file", str(link))
    assert "[[token]]" in file.read_text()


def test_token_new_aborts_with_advice_if_owner_cannot_be_kept(tmp_path, monkeypatch):
    file = tmp_path / "tokens.toml"
    file.write_text("# ours\n")

    def fchown(*_):
        raise PermissionError

    monkeypatch.setattr(os, "fchown", fchown)
    ran = new("a", "--file", str(file))
    assert (ran.code, ran.out) == (2, "")
    assert "as root" in ran.err
    assert [path.read_text() for path in tmp_path.iterdir()] == ["# ours\n"]


@pytest.mark.slow
def test_token_file_loses_no_entry_under_concurrent_appends(tmp_path):
    file = tmp_path / "tokens.toml"
    entries = [f"entry{number}=1" for number in range(16)]
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(_append, [file] * len(entries), entries))
    assert sorted(file.read_text().split()) == sorted(entries)
