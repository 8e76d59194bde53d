"""``docs/examples/webhooks.py`` does what ``docs/webhooks.md`` says."""

from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import ModuleType
from unittest.mock import AsyncMock

import pytest

from raftq.testing import InMemoryApp

EXAMPLE = Path(__file__).parents[3] / "docs/examples/webhooks.py"


@pytest.fixture
def example(tmp_path):
    module = ModuleType("webhooks")
    exec(compile(EXAMPLE.read_text("utf-8"), EXAMPLE, "exec"), vars(module))
    module.DATABASE, module.post = tmp_path / "db", AsyncMock(return_value=(200, ""))
    return module


def enqueue(example, jobs, *events):
    jobs.advance()
    example.app.client.pause_schedule(example.relay.queue)  # a day would have 86,400 runs
    return [example.deliver.options(group="acme").enqueue("url", it) for it in events]


def sent(example):
    return "".join(call.args[1] for call in example.post.call_args_list)


def test_relay_repeats_no_delivery_if_its_commit_is_lost(example):
    with InMemoryApp(example.app) as jobs, closing(example.connect()) as db:
        with db:
            db.execute("INSERT INTO endpoints VALUES ('acme', 'url')")
            for event in "12":
                example.publish(db, event)
        rows = db.execute("SELECT * FROM outbox").fetchall()
        jobs.advance("1s")
        with db:
            db.executemany("INSERT INTO outbox VALUES (?, ?, ?, ?)", rows)
            example.publish(db, "3")
        jobs.advance("1s")
    assert sent(example) == "123"


@pytest.mark.parametrize(
    ("retry_after", "delay_s"),
    [("5", 5), ("0", 1), ("", 60), ("Fri, 01 Jan 2027 00:00:00 GMT", 60), ("1798761600", 3_600)],
)
def test_deliver_bounds_retry_after(example, retry_after, delay_s):
    example.post.side_effect = [(429, retry_after), (200, "")]
    with InMemoryApp(example.app) as jobs:
        (job,) = enqueue(example, jobs, "1")
        jobs.advance(delay_s - 0.1)
        assert sent(example) == "1"
        jobs.advance(0.1)
        assert (job.status().state, job.status().attempt) == ("finished", 0)


@pytest.mark.parametrize("failure", [TimeoutError(), (500, ""), (429, "5")])
def test_replay_resumes_dead_endpoint_in_order(example, failure):
    began = datetime.now(UTC) - timedelta(days=3)  # so the jobs are too old to snooze
    example.post.side_effect = [failure] * 5 + [(200, "")] * 2
    with InMemoryApp(example.app, now=began) as jobs:
        handles = enqueue(example, jobs, "1", "2")
        jobs.advance("2d")
        assert [it.status().state for it in handles] == ["failed", "waiting"]
        example.replay("acme", began)
        jobs.advance()
    assert sent(example) == "1111112"
