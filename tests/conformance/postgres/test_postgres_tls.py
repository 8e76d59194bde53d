"""A database on another machine is reached over TLS, unless ``sslmode`` or ``--insecure`` says otherwise."""

from pathlib import Path
from typing import Any

import psycopg
import pytest
from click.testing import CliRunner
from tests.support.postgres.server import shared_server

from raftq_cluster.backends.postgres import connections
from raftq_cluster.backends.postgres.connections import Database, connect
from raftq_cluster.config import StartError
from raftq_cluster.config.settings import Settings
from raftq_cluster.process.cli import raftqd

ADVICE = "add sslmode=disable to the connection string, or pass --insecure"


@pytest.fixture
def sslmodes(monkeypatch: pytest.MonkeyPatch) -> list[str | None]:
    """Replace the driver by one that connects nowhere, and return the ``sslmode`` of each attempt."""
    found: list[str | None] = []

    async def refuse(**options: Any) -> None:
        found.append(options.get("sslmode"))
        raise psycopg.OperationalError("Connection refused")

    monkeypatch.setattr(psycopg.AsyncConnection, "connect", refuse)
    return found


@pytest.fixture
def remote_dsn(monkeypatch: pytest.MonkeyPatch) -> str:
    """The connection string of a server without TLS, which counts as being on another machine."""
    monkeypatch.setattr(connections, "is_loopback", lambda _: False)
    return shared_server().dsn


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("dsn", "environ", "expected"),
    [
        ("host=192.0.2.1", {}, ["require"]),
        ("host=::ffff:192.0.2.1", {}, ["require"]),
        ("host=localhost hostaddr=192.0.2.1", {}, ["require"]),
        ("dbname=raftq", {"PGHOST": "192.0.2.1"}, ["require"]),
        ("host=127.0.0.1,192.0.2.1,::1,/run,@name", {}, [None, "require", None, None, None]),
        ("dbname=raftq", {}, [None]),
        ("host=192.0.2.1 sslmode=prefer", {}, ["prefer"]),
        ("host=192.0.2.1", {"PGSSLMODE": "prefer"}, ["prefer"]),
        ("host=192.0.2.1", {"PGSSLMODE": "verify-full"}, ["verify-full"]),
        ("host=192.0.2.1 sslrootcert=system", {}, [None]),  # for libpq, that means verify-full
    ],
)
async def test_connect_requires_tls_only_of_other_machines_and_without_sslmode(
    dsn: str,
    environ: dict[str, str],
    expected: list[str | None],
    sslmodes: list[str | None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(StartError, match=r"Connection refused$"):
        await connect(Database(dsn))
    assert sslmodes == expected


@pytest.mark.asyncio
async def test_connect_takes_sslmode_from_the_service_file(
    remote_dsn: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "services").write_text("[queue]\nsslmode=disable\n")
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    (await connect(Database(f"{remote_dsn}?service=queue"))).close()


@pytest.mark.asyncio
async def test_database_of_a_node_needs_tls_unless_the_node_is_insecure(remote_dsn: str) -> None:
    with pytest.raises(StartError, match=f"does not support SSL.*{ADVICE}"):
        await connect(Database.for_node(Settings(postgres_dsn=remote_dsn)))
    (await connect(Database.for_node(Settings(postgres_dsn=remote_dsn, insecure=True)))).close()


@pytest.mark.parametrize(
    "command",
    [
        "pg status",
        "pg upgrade",
        "history backup new --backend postgres",
        "recover 1 --yes --backend postgres",
    ],
)
def test_command_needs_tls_unless_it_is_insecure(
    command: str, remote_dsn: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    words = [*command.split(), "--postgres-dsn", remote_dsn, "--postgres-schema", "absent"]
    assert ADVICE in CliRunner().invoke(raftqd, words).output
    assert "absent" in CliRunner().invoke(raftqd, [*words, "--insecure"]).output
