"""A search of the history walks the index that it has chosen, whatever the planner's statistics say."""

import re
from typing import Any

import pytest
from tests.support.postgres.nodes import connection_to

from raftq.wire.history import Selection
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.backends.postgres.history import PostgresHistory
from raftq_cluster.backends.postgres.primary import Primary
from raftq_cluster.history import search

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]
# The oldest fifth of the rows have the name "0" in each indexed column, and all others have "1".
FILL = """
INSERT INTO {0}.history SELECT n, n, n, name, name, 0, 1 + name::integer, 0, 0, '', '', name, '', '', '', '', 0
FROM generate_series(1, 5000) n, concat((n > 1000)::integer) name;
ANALYZE {0}.history
"""


def explained(generator: Any) -> Any:
    """Run the statements of ``generator``, and return their plans."""
    plans, rows = [], None
    while True:
        try:
            sql, parameters = generator.send(rows)
        except StopIteration:
            return "\n".join(line for (line,) in plans)
        plans += yield f"EXPLAIN ANALYZE {sql}", parameters
        rows = yield sql, parameters


async def test_find_examines_a_bounded_number_of_rows(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(search, "MAX_EXAMINED_ROWS", 50)
    async with connection_to(database) as person:
        await person.execute(FILL.format(database.schema))
    history = PostgresHistory(Primary(database), lambda: None)
    filters = [search.filter_of(Selection(**{name: "0"})) for name in ("queue", "id", "key")]
    filters.append(search.filter_of(Selection(), outcome=1))
    plans = [await history.read(explained(search.find(filter_, None, 9))) for filter_ in filters]
    await history.close()
    for plan in plans:
        counts = re.findall(r"(?:Rows Removed by Filter: |actual \S+ rows=)(\d+)", plan)
        assert max(map(int, counts)) <= search.MAX_EXAMINED_ROWS, plan
