"""The marker that a new connection logs before its first batch."""

import pytest
from tests.support.postgres.nodes import connection_to

from raftq_cluster.backends.postgres.batches import Batch
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.backends.postgres.log_connection import (
    MAX_ROWS,
    OUTAGE,
    START,
    LogConnection,
    Position,
)
from raftq_cluster.backends.postgres.primary import Primary
from raftq_cluster.core.rules import NEWEST

pytestmark = pytest.mark.asyncio
COPY_FIRST_ENTRY = """
INSERT INTO {0}.log SELECT n, at, server, epoch, kind, format, is_import, gen_random_uuid(), entry
FROM {0}.log, generate_series(3, $1) n WHERE index = 1
"""


async def append_over_new_connection(database: Database) -> list[int]:
    """Append a batch as a node that has applied nothing, and return the kinds of the entries before it."""
    log, batch, after, entries = (
        LogConnection(Primary(database), NEWEST),
        Batch([], 0),
        START,
        [],
    )
    await log.open()
    while after.id != batch.id:
        rows = await log.append(after, batch, None, None)
        entries += [row.kind for row in rows]
        after = Position(rows[-1].log_index, rows[-1].id)
    log.close()
    return entries[:-1]


async def test_lagging_node_does_not_mistake_old_marker_for_its_own(
    database: Database,
) -> None:
    assert await append_over_new_connection(database) == [OUTAGE]
    async with connection_to(database) as person:
        await person.execute(COPY_FIRST_ENTRY.format(database.schema), MAX_ROWS + 1)
    assert (await append_over_new_connection(database))[MAX_ROWS + 1 :] == [OUTAGE]
