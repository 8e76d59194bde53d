"""``docs/examples/webhooks.py`` does what ``docs/webhooks.md`` says."""

import asyncio
import re
from contextlib import closing, suppress
from pathlib import Path
from types import ModuleType
from unittest.mock import AsyncMock

import aiohttp
import pytest
from tests.support.client.raftq_command import Opened, invoke

from raftq.testing import InMemoryApp

EXAMPLE = Path(__file__).parents[3] / "docs/examples/webhooks.py"
GUIDE = EXAMPLE.parents[1] / "webhooks.md"


def load_example():
    module = ModuleType("webhooks")
    exec(compile(EXAMPLE.read_text("utf-8"), EXAMPLE, "exec"), vars(module))
    return module


@pytest.fixture
def example(tmp_path):
    module = load_example()
    module.DATABASE = tmp_path / "db"
    module.post = AsyncMock(return_value=(200, ""))
    execute(module, "INSERT INTO endpoints (name, url) VALUES ('Acme Corp', 'old')")
    return module


@pytest.fixture
def jobs(example):
    with InMemoryApp(example.app) as in_memory:
        yield in_memory


def execute(example, statement):
    with closing(example.connect()) as db, db:
        db.execute(statement)


def publish(example, events):
    """Publish each character as an event. Call ``relay`` directly, because a day would have 86,400 runs."""
    example.app.client.configure("/webhooks/raftq-schedules", paused=True)
    with closing(example.connect()) as db, db:
        for event in events:
            example.publish(db, event)
    example.relay()


def sent(example, url="old"):
    return "".join(call.args[1] for call in example.post.call_args_list if call.args[0] == url)


def dead_letters(example):
    return example.app.client.tasks(f"{example.deliver.queue}/err")


def test_relay_repeats_no_delivery_if_its_commit_is_lost(example, jobs):
    with closing(example.connect()) as db:
        with db:
            for event in "12":
                example.publish(db, event)
        rows = db.execute("SELECT * FROM outbox").fetchall()
        jobs.advance("1s")
        with db:
            db.executemany("INSERT INTO outbox VALUES (?, ?, ?)", rows)
            example.publish(db, "3")
        jobs.advance("1s")
    assert sent(example) == "123"


@pytest.mark.parametrize(
    ("retry_after", "delay_s"),
    [("5", 5), ("0", 1), ("", 60), ("Fri, 01 Jan 2027 00:00:00 GMT", 60), ("1798761600", 3_600)],
)
def test_deliver_bounds_retry_after(example, jobs, retry_after, delay_s):
    example.post.side_effect = [(429, retry_after), (200, "")]
    publish(example, "1")
    job = example.deliver.job(id=example.app.client.tasks(example.deliver.queue)[0].id)
    jobs.advance(delay_s - 0.1)
    assert sent(example) == "1"
    jobs.advance(0.1)
    assert (job.status().state, job.status().attempt) == ("finished", 0)


def test_deliver_snoozes_for_a_day_at_most(example, jobs):
    example.post.return_value = (429, "3600")
    publish(example, "12")
    jobs.advance("5d")
    assert sent(example) == "1" * (24 + 5)
    assert len(dead_letters(example)) == 1


def test_deliver_pauses_deleted_endpoint(example, jobs):
    publish(example, "12")
    execute(example, "DELETE FROM endpoints")
    jobs.advance("5d")
    (failed,) = dead_letters(example)
    assert "LookupError" in failed.err


@pytest.mark.parametrize("failure", [TimeoutError(), UnicodeError(), (500, "")])
def test_replay_resumes_dead_endpoint_in_order(example, jobs, failure):
    example.post.side_effect = [failure] * 5 + [(200, "")] * 2
    publish(example, "12")
    jobs.advance("10d")
    assert sent(example) == "11111"
    example.replay(1)
    jobs.advance()
    assert sent(example) == "1111112"


def test_guide_replays_all_events_to_moved_endpoint(example, jobs):
    example.post.side_effect = lambda url, *_: (200 if url == "new" else 404, "")
    publish(example, "1234")
    jobs.advance("10d")
    execute(example, "UPDATE endpoints SET url = 'new'")
    section = GUIDE.read_text("utf-8").partition("## Replay an endpoint")[2]
    for command in re.findall(r"^    raftq (.*)", section, re.MULTILINE):
        assert invoke(Opened(jobs.queue), *command.split()).code == 0
    jobs.advance()
    assert sent(example, "new") == "1234"


@pytest.mark.asyncio
@pytest.mark.parametrize(("scheme", "method"), [("http", b"POST"), ("https", b"CONNECT")])
async def test_post_does_not_bypass_proxy_that_refuses(monkeypatch, scheme, method):
    refused = []
    intrusions = []

    async def refuse(reader, writer):
        head = await reader.readuntil(b"\r\n\r\n")
        refused.append(head.split()[0])
        writer.write(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    def note_intrusion(_reader, writer):
        intrusions.append(scheme)
        writer.close()

    async with (
        await asyncio.start_server(refuse, "127.0.0.1", 0) as proxy,
        await asyncio.start_server(note_intrusion, "127.0.0.1", 0) as internal,
    ):
        monkeypatch.setenv("HTTPS_PROXY", f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        url = f"{scheme}://127.0.0.1:{internal.sockets[0].getsockname()[1]}/"
        with suppress(aiohttp.ClientHttpProxyError):  # how a refused CONNECT ends
            assert await load_example().post(url, "", "id") == (403, "")
    assert (refused, intrusions) == ([method], [])
