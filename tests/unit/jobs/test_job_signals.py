"""Jobs that wait for a signal."""

import asyncio
from collections.abc import Iterator

import pytest

from raftq import App, JobFailed, JobNotFound, current_job
from raftq.jobs.workflows import signals
from raftq.testing import InMemoryApp

app = App("/shop")
done: list[object] = []
OPEN = "/shop/order/ask=approval;gc=1"


@pytest.fixture
def jobs() -> Iterator[InMemoryApp]:
    done.clear()
    with InMemoryApp(app) as jobs:
        yield jobs


@app.job(keep="30d")
def order(number: int) -> object:
    job = current_job()
    job.step(done.append, number)
    return job.wait_for("approval", timeout="7d")


def test_wait_for_resumes_with_sent_value(jobs):
    job = order.enqueue(7)
    jobs.advance("1d")
    assert job.status().reason == 'it waits for the signal "approval", for 6d0h more'
    assert job.send("approval", {"by": "ada"})
    assert not job.send("approval", "no")
    jobs.advance()
    assert (job.result(), done) == ({"by": "ada"}, [7])
    assert not job.send("approval", "no")
    assert [queue.name for queue in app.client.queues("/shop/order/ask=")] == []


def test_wait_for_returns_none_on_timeout(jobs):
    job = order.enqueue(7)
    jobs.advance("6d")
    assert job.status().state == "blocked"
    jobs.advance("1d")
    jobs.advance("10s")
    assert job.result() is None
    assert not job.send("approval")


def test_send_racing_timeout_is_not_lost(jobs, monkeypatch):
    close = signals.close

    async def close_too_late(client, signal, id_, queue):
        monkeypatch.setattr(signals, "close", close)
        if signal is not None:
            await client.delete(signal)
        await client.put(queue, {signals.ANSWER: "yes"}, id=id_)
        return await close(client, None, id_, queue)

    monkeypatch.setattr(signals, "close", close_too_late)
    job = order.enqueue(7)
    jobs.advance("8d")
    jobs.advance("10s")
    assert job.result() == "yes"


def test_send_before_wait_for_is_delivered(jobs):
    job = order.enqueue(7)
    assert job.send("approval", "early")
    assert not job.send("approval", "late")
    jobs.advance()
    assert job.result() == "early"


def test_pending_signals_are_listed_as_tasks(jobs):
    asked = [order.enqueue(number) for number in range(3)]
    jobs.advance()
    assert asked[0].cancel()
    app.client.delete(app.client.task(asked[1].id))  # as other programs cancel a job
    questions = app.client.tasks(OPEN)
    assert [signal.value for signal in questions] == [{"job": asked[2].id, "question": "approval"}]


def test_wait_for_waits_again_when_job_is_run_early(jobs):
    job = order.enqueue(7)
    jobs.advance()
    app.client.modify(changes=[app.client.task(job.id).change(delay=0)])
    jobs.advance("1d")
    assert len(app.client.tasks(OPEN)) == 1
    assert job.send("approval", 1)
    jobs.advance()
    assert job.result() == 1


@app.job(keep="1d")
def twice() -> object:
    job = current_job()
    return [job.wait_for("approval"), job.wait_for("approval")]


def test_wait_for_rejects_same_name_twice(jobs):
    job = twice.enqueue()
    job.send("approval")
    jobs.advance()
    with pytest.raises(JobFailed, match=r'wait_for\("approval"\) is called twice'):
        job.result()


def test_signal_is_not_shared_with_next_job_of_same_key(jobs):
    first = order.options(key="ada").enqueue(1)
    assert first.send("approval", "first")
    jobs.advance()
    assert first.result() == "first"
    second = order.options(key="ada", rerun=True).enqueue(2)
    jobs.advance("1d")
    assert second.status().state == "blocked"
    assert second.send("approval", "second")
    jobs.advance()
    assert second.result() == "second"


@app.job(keep="30d")
async def agent() -> object:
    job = current_job()
    both = asyncio.gather(job.await_for("ada"), job.await_for("bob", timeout="1d"))
    return await both


def test_wait_for_supports_concurrent_signals(jobs):
    job = agent.enqueue()
    jobs.advance()
    assert {queue.name for queue in app.client.queues("/shop/agent/ask=") if queue.tasks} == {
        "/shop/agent/ask=ada;gc=1",
        "/shop/agent/ask=bob;gc=1",
    }
    job.send("ada", 1)
    jobs.advance("1h")
    assert job.status().state == "blocked"
    job.send("bob", 2)
    jobs.advance()
    assert job.result() == [1, 2]


@app.job(keep="30d")
async def asks_and_pauses() -> object:
    job = current_job()
    _, answer = await asyncio.gather(job.asleep("1h"), job.await_for("ada"))
    return answer


def test_signal_stays_open_while_job_sleeps(jobs):
    job = asks_and_pauses.enqueue()
    jobs.advance("10m")
    assert len(app.client.tasks("/shop/asks_and_pauses/ask=ada;gc=1")) == 1
    jobs.advance("1h")
    assert job.status().state == "blocked"
    job.send("ada", "yes")
    jobs.advance()
    assert job.result() == "yes"


def test_send_rejects_oversized_value_bad_name_and_unknown_job(jobs):
    job = order.enqueue(7)
    with pytest.raises(ValueError, match="an answer can have 16 KiB"):
        job.send("approval", "x" * 20_000)
    with pytest.raises(ValueError, match="not a valid signal name"):
        job.send("a/b")
    with pytest.raises(JobNotFound):
        order.job(id="unknown").send("approval")


def test_wait_for_blocks_inline_job_until_send():
    with app.inline():
        job = order.enqueue(7)
        assert job.status().state == "blocked"
        assert job.send("approval", "yes")
        assert job.result() == "yes"
