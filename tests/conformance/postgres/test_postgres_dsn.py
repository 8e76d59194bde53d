"""Errors about an unusable DSN never contain its password."""

import pytest
from tests.support.postgres.server import shared_server

from raftq_cluster.backends.postgres.connections import Database, connect
from raftq_cluster.config import StartError

pytestmark = pytest.mark.asyncio


@pytest.mark.parametrize("password", ["s3cret/x", "s3cret#x", "s3cret?x", "x@s3cret", "s3cret:x"])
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
