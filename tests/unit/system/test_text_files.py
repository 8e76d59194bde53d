"""Secrets and TOML files are UTF-8, with or without a byte order mark. Anything else is refused by name."""

from collections.abc import Callable
from pathlib import Path

import pytest

import raftq
from raftq.system.text_files import UnusableFileError, read_text
from raftq.transport.credentials import secret_of
from raftq_cluster.auth import issuer
from raftq_cluster.auth.cluster_secret import ClusterSecret
from raftq_cluster.auth.store import TokenStore
from raftq_cluster.config import StartError
from raftq_cluster.config.loader import load
from raftq_cluster.shards.shard_file import ShardFile

SECRET = "0123456789abcdef"


def cluster_secret(path: Path) -> object:
    return ClusterSecret(str(path), path.parent, {}).value()


def token(path: Path) -> object:
    return secret_of(raftq.Credentials(token_file=str(path)))


def client_secret(path: Path) -> object:
    entry = issuer.IssuerEntry(url="", audience="raftq", client_secret_file=str(path))
    return issuer._client_credentials(entry)


def settings(path: Path) -> object:
    return load({}, {}, config=str(path), directory=path.parent).settings


def tokens(path: Path) -> object:
    return TokenStore(path).caps


def shards(path: Path) -> object:
    return ShardFile(path, "main").secret


every_reader = pytest.mark.parametrize(
    ("read", "text"),
    [
        (cluster_secret, SECRET),
        (token, SECRET),
        (client_secret, SECRET),
        (settings, 'node-id = "n7"'),
        (tokens, 'quota = [{prefix = "/shop", max_tasks = 1}]'),
        (shards, f'secret = "{SECRET}"\nmain.nodes = ["n1:7678"]'),
    ],
)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    (tmp_path / "file").touch(0o600)
    return tmp_path / "file"


@every_reader
def test_read_text_ignores_a_byte_order_mark(
    read: Callable[[Path], object], text: str, path: Path
) -> None:
    path.write_text(text)
    expected = read(path)
    path.write_bytes(f"{text}\r\n".encode("utf-8-sig"))
    assert read(path) == expected


@every_reader
@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le"])
def test_read_text_refuses_another_encoding(
    read: Callable[[Path], object], text: str, encoding: str, path: Path
) -> None:
    path.write_bytes(text.encode(encoding))
    refused = (StartError, raftq.InvalidRequest, ValueError)
    with pytest.raises(refused, match=f"{path} is not UTF-8 text"):
        read(path)


def test_read_text_refuses_a_binary_secret(path: Path) -> None:
    path.write_bytes(bytes(range(128, 160)))
    with pytest.raises(StartError, match="is not UTF-8 text"):
        cluster_secret(path)


def test_read_text_refuses_a_large_file(path: Path) -> None:
    path.write_text("x" * 4097)
    with pytest.raises(StartError, match="larger than 4096 bytes"):
        cluster_secret(path)


def test_read_text_names_a_missing_file(tmp_path: Path) -> None:
    with pytest.raises(UnusableFileError, match="missing cannot be read"):
        read_text(tmp_path / "missing")
