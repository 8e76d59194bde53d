"""A search of the history walks the index that it has chosen, whatever the planner's statistics say."""

from typing import Any

import pytest
from psycopg.conninfo import make_conninfo
from tests.support.postgres.nodes import connection_to

from raftq.wire.history import Selection
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.backends.postgres.history import PostgresHistory
from raftq_cluster.backends.postgres.primary import Primary
from raftq_cluster.history import search

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]
# The oldest fifth of the rows have the name "0" in each indexed column. Four other names share the rest.
FILL = """
TRUNCATE {0}.history;  -- removes the dead rows of earlier tests, which would count as read
INSERT INTO {0}.history
    SELECT n, n, n, name, name, 0, 1 + name::integer, 0, 0, '', '', name, repeat('x', 200), '', '', '', 0
    FROM generate_series(1, 10000) n, concat(CASE WHEN n > 2000 THEN 1 + n % 4 ELSE 0 END) name;
ANALYZE {0}.history
"""
ROWS_READ = """
SELECT sum(pg_stat_get_xact_tuples_returned(indexrelid)) + pg_stat_get_xact_tuples_returned(indrelid)
FROM pg_index WHERE indrelid = 'raftq.history'::regclass GROUP BY indrelid
"""


def rows_read_by_find(filter_: search.Filter) -> Any:
    ((before,),) = yield ROWS_READ, ()
    rows, _ = yield from search.find(filter_, None, 9)
    assert len(rows) == 9
    ((after,),) = yield ROWS_READ, ()
    return after - before


@pytest.mark.parametrize("plans", ["force_custom_plan", "force_generic_plan"])
async def test_find_examines_a_bounded_number_of_rows(
    database: Database, monkeypatch: pytest.MonkeyPatch, plans: str
) -> None:
    """PostgreSQL may switch to a generic plan once a statement has run five times."""
    monkeypatch.setattr(search, "MAX_EXAMINED_ROWS", 50)
    async with connection_to(database) as person:
        await person.execute(FILL.format(database.schema))
    dsn = make_conninfo(database.dsn, options=f"-c plan_cache_mode={plans}")
    history = PostgresHistory(Primary(database._replace(dsn=dsn)), lambda: None)
    filters = [search.filter_of(Selection(**{name: "0"})) for name in ("queue", "id", "key")]
    filters.append(search.filter_of(Selection(), outcome=1))
    counts = [await history.read(rows_read_by_find(filter_)) for filter_ in filters]
    await history.close()
    # ``find`` runs three statements, and the planner reads a few rows too.
    assert all(0 < count <= 4 * search.MAX_EXAMINED_ROWS for count in counts), counts
