"""Connection strings work as with psql, a silent address delays no other, and no error contains a password."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from tests.support.postgres.cutting_proxy import CuttingProxy
from tests.support.postgres.nodes import connection_to, node_over
from tests.support.postgres.server import shared_server
from tests.support.waiting import until

from raftq_cluster.backends.postgres import connections
from raftq_cluster.backends.postgres.connections import Database, connect
from raftq_cluster.config import StartError

pytestmark = pytest.mark.asyncio


@pytest.mark.parametrize(
    "password", ["s3cret%", "s3cret/x", "s3cret#x", "s3cret?x", "x@s3cret", "s3cret:x"]
)
async def test_connect_rejects_invalid_dsn_without_password(password: str) -> None:
    with pytest.raises(StartError) as refused:
        await connect(Database(f"postgresql://u:{password}@127.0.0.1:1/db"))
    assert str(refused.value).startswith("--postgres-dsn")
    assert "s3cret" not in str(refused.value)


async def test_connect_reports_read_only_server() -> None:
    read_only = "options=-c%20default_transaction_read_only%3Don"
    dsn = shared_server().dsn
    with pytest.raises(StartError, match="none of its servers accepts writes"):
        await connect(Database(f"{dsn}{'&' if '?' in dsn else '?'}{read_only}"))


@pytest.fixture
def silent_port(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """A port that accepts connections and never responds. Waiting for it would exceed the test's timeout."""
    monkeypatch.setenv("PGCONNECT_TIMEOUT", "3600")
    monkeypatch.setattr(connections, "WAIT_S", 0.01)
    monkeypatch.setattr(connections, "RETRY_S", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


@pytest.mark.parametrize(
    "dsn",
    [
        "postgres://raftq@127.0.0.1:{port}/postgres?connect_timeout=10&channel_binding=prefer&keepalives=1",
        "host=localhost port={port} user=raftq dbname='postgres' client_encoding=LATIN1",
        "host={folder} port={port} user=raftq dbname=postgres",
        "postgresql://raftq@127.0.0.1:{silent},127.0.0.1:{silent},127.0.0.1:{port}/postgres",
        "service=queue",
    ],
)
async def test_connect_accepts_what_psql_accepts(
    dsn: str, silent_port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server, services = shared_server(), tmp_path / "services"
    hosts = f"host=127.0.0.1,127.0.0.1\nport={silent_port},{server.port}"
    services.write_text(f"[queue]\n{hosts}\nuser=raftq\ndbname=postgres\n")
    monkeypatch.setenv("PGSERVICEFILE", str(services))
    dsn = dsn.format(port=server.port, folder=server.folder, silent=silent_port)
    with closing(await connect(Database(dsn))) as connection:
        assert await connection.fetchval("SELECT $1::text", "€") == "€"


async def test_connect_refuses_an_unknown_option() -> None:
    with pytest.raises(StartError, match="not a connection string"):
        await connect(Database("host=h conect_timeout=1"))


async def test_connect_retries_a_refusing_address_while_another_is_silent(silent_port: int) -> None:
    async with CuttingProxy(shared_server().port) as standby:
        standby.refuses = True
        dsn = f"postgresql://raftq@127.0.0.1:{silent_port},127.0.0.1:{standby.port}/postgres"
        connecting = asyncio.ensure_future(connect(Database(dsn)))
        await until(lambda: len(standby._writers) > 2)
        standby.refuses = False
        (await connecting).close()


async def test_connections_of_a_node_have_its_name(database: Database) -> None:
    sql = "SELECT count(*) >= 2 FROM pg_stat_activity WHERE application_name = 'raftqd n7'"
    async with node_over(database, node_id="n7"), connection_to(database) as person:
        await until(lambda: person.fetchval(sql))
