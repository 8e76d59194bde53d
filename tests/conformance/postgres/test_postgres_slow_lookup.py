"""A slow name lookup delays the connection to PostgreSQL, but does not prevent it."""

import pytest
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from tests.support.postgres.backends import postgres_backend
from tests.support.postgres.server import fresh_schema, shared_server
from tests.support.slow_resolver import slow_resolver

from raftq_cluster.backends.postgres.connections import Database, connect
from raftq_cluster.config import StartError

pytestmark = pytest.mark.asyncio


@pytest.mark.slow
async def test_start_waits_for_a_lookup_that_outlasts_connect_timeout() -> None:
    async with fresh_schema(shared_server()) as database:
        dsn = make_conninfo(database.dsn, host="db.test", connect_timeout=2)  # libpq's minimum
        backend = postgres_backend(database._replace(dsn=dsn))
        with slow_resolver(2.1) as resolver:
            resolver.address = str(conninfo_to_dict(database.dsn)["host"])
            await backend.start()
        assert backend.status().leader
        await backend.stop()


async def test_connect_names_the_lookup_that_has_failed() -> None:
    with slow_resolver(0.0) as resolver:
        resolver.address = ""
        with pytest.raises(StartError, match="Name or service not known"):
            await connect(Database("host=db.test"))
