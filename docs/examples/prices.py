"""Import many rows every night, on all workers. Finished batches survive a worker crash."""

import sqlite3
from contextlib import closing

import raftq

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


@app.job(schedule="0 3 * * *", keep="7d")
def load_all() -> int:
    return sum(raftq.current_job().map(load, range(0, 10_000, 500)))


def test_load_all_loads_every_row():
    with app.inline():
        assert load_all.enqueue().result() == 10_000
