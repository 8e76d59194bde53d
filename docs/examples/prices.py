"""Import any number of rows every night, on all workers. Finished chunks survive a worker crash.

    raftq work prices --processes 2

A scheduled workflow starts one job per 500 rows. If a chunk fails 5 times, the import fails. Fix the cause and run
``raftq requeue /prices --all``.
"""

import sqlite3
from contextlib import closing

import raftq
from raftq.testing import InMemoryApp

app = raftq.App("/prices")
ROWS, CHUNK, CHUNKS_PER_JOURNAL = 10_000, 500, 8  # for millions of rows, take 200 chunks


def count_rows() -> int:  # replace this and ``fetch`` with requests
    return ROWS


def fetch(first: int) -> list[tuple[int, int]]:
    return [(item, item % 100) for item in range(first, min(first + CHUNK, ROWS))]


@app.job(attempts=5)
def load(first: int) -> int:
    with closing(sqlite3.connect("prices.db")) as database, database:
        database.execute(
            "CREATE TABLE IF NOT EXISTS prices (item INTEGER PRIMARY KEY, cents INTEGER)"
        )
        return database.executemany("REPLACE INTO prices VALUES (?, ?)", fetch(first)).rowcount


@app.workflow(schedule="0 3 * * *", keep="7d")
def load_all(flow: raftq.Flow, first: int = 0, loaded: int = 0) -> int:
    chunks = range(first, flow.step(count_rows), CHUNK)
    loaded += sum(flow.map(load, chunks[:CHUNKS_PER_JOURNAL], concurrency=4))
    if len(chunks) > CHUNKS_PER_JOURNAL:  # each wake-up replays the journal, so keep that short
        flow.restart(chunks[CHUNKS_PER_JOURNAL], loaded)
    return loaded


def test_load_all_loads_every_row():
    with InMemoryApp(app) as jobs:
        handle = load_all.enqueue()
        jobs.advance()
        assert handle.result() == ROWS
