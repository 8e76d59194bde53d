"""Deliver each event to all endpoints, in order, however many of them are slow or dead."""

import asyncio
import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta
from unittest.mock import AsyncMock, patch

import aiohttp

import raftq
from raftq.testing import InMemoryApp

DATABASE = "webhooks.db"
RETRY_DELAYS = ["5s", "5m", "2h", "1d"]
SCHEMA = """
CREATE TABLE IF NOT EXISTS endpoints (name TEXT PRIMARY KEY, url TEXT);
CREATE TABLE IF NOT EXISTS outbox (id INTEGER PRIMARY KEY AUTOINCREMENT, endpoint TEXT, url TEXT, event TEXT);
"""

app = raftq.App("/webhooks")


def connect() -> sqlite3.Connection:
    db = sqlite3.connect(DATABASE)
    db.executescript(SCHEMA)
    return db


def publish(db: sqlite3.Connection, event: str) -> None:
    """Call this in the transaction that causes the event."""
    db.execute("INSERT INTO outbox SELECT NULL, name, url, ? FROM endpoints", [event])


@app.job(schedule=raftq.Schedule("1s", overlap=False))
def relay() -> None:
    """Turn the outbox into jobs. If this dies before its commit, the keys prevent duplicates."""
    with closing(connect()) as db:
        while rows := db.execute("SELECT * FROM outbox ORDER BY id LIMIT 500").fetchall():
            with app.batch():
                for row_id, endpoint, url, event in rows:
                    deliver.options(group=endpoint, key=str(row_id)).enqueue(url, event)
            with db:
                db.executemany("DELETE FROM outbox WHERE id = ?", [row[:1] for row in rows])


def publish_on_postgres(conn, event: str) -> None:
    """If raftq uses your PostgreSQL database, this replaces ``publish``, the outbox and ``relay``."""
    for endpoint, url in conn.execute("SELECT name, url FROM endpoints").fetchall():
        deliver.options(group=endpoint, connection=conn).enqueue(url, event)


async def post(url: str, event: str, delivery_id: str) -> tuple[int, str]:
    """Return the status and the Retry-After of the response."""
    headers = {"Content-Type": "application/json", "Webhook-Id": delivery_id}
    request = aiohttp.request("POST", url, data=event, headers=headers, allow_redirects=False)
    async with asyncio.timeout(10), request as response:
        return response.status, response.headers.get("Retry-After", "")


@app.job(order="strict", attempts=len(RETRY_DELAYS) + 1, backoff=RETRY_DELAYS, keep="1d")
async def deliver(url: str, event: str) -> None:
    job = raftq.current_job()
    try:
        status, retry_after = await post(url, event, job.unique_id)
    except (aiohttp.ClientError, TimeoutError) as error:
        failure = f"no response: {type(error).__name__}"
    else:
        if 200 <= status < 300:
            return
        if status == 429 and datetime.now(UTC) - job.created < timedelta(days=1):
            seconds = int(retry_after[:9]) if retry_after.isdecimal() else 60
            raise raftq.Snooze(min(max(seconds, 1), 3600), reason="HTTP 429", scope="group")
        failure = f"HTTP {status}"
    if job.attempt == len(RETRY_DELAYS):  # the last one
        await asyncio.to_thread(app.client.pause_group, job.queue, job.group, reason=failure)
    raise raftq.RetryError(failure)


def replay(endpoint: str, since: datetime) -> None:
    """Requeue first, so that the failed deliveries precede those that have waited."""
    app.client.requeue(deliver.queue, group=endpoint, since=since)
    app.client.resume_group(deliver.queue, endpoint)


def test_deliver_sends_events_in_order():
    fake = AsyncMock(side_effect=[(500, ""), (200, ""), (200, "")])
    with patch.dict(globals(), post=fake, DATABASE=":memory:"), InMemoryApp(app) as jobs:
        for event in ("1", "2"):
            deliver.options(group="acme").enqueue("https://acme.example/hook", event)
        jobs.advance("5s")
    assert [call.args[1] for call in fake.call_args_list] == ["1", "1", "2"]
