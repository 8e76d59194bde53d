"""Import many rows every night, on all workers. Finished batches survive a worker crash."""

import sqlite3
from contextlib import closing

import raftq
from raftq.testing import InMemoryApp

app = raftq.App("/prices")


def fetch(first: int) -> list[tuple[int, int]]:  # replace this with a request for 500 rows
    return [(item, item % 100) for item in range(first, first + 500)]


@app.job(attempts=5)
def load(first: int) -> int:
    with closing(sqlite3.connect("prices.db")) as database, database:
        database.execute(
            "CREATE TABLE IF NOT EXISTS prices (item INTEGER PRIMARY KEY, cents INTEGER)"
        )
        return database.executemany("REPLACE INTO prices VALUES (?, ?)", fetch(first)).rowcount


@app.workflow(schedule="0 3 * * *", keep="7d")
def load_all(flow: raftq.Flow) -> int:
    return sum(flow.map(load, range(0, 10_000, 500), concurrency=4))


def test_load_all_loads_every_row():
    with InMemoryApp(app) as jobs:
        handle = load_all.enqueue()
        jobs.advance()
        assert handle.result() == 10_000
