"""How many requests, log entries and bytes a workflow needs."""

from collections import Counter

import pytest

from raftq.wire.formats import encode
from raftq.workflows.execution import runner


@pytest.fixture
def requests(jobs, monkeypatch):
    """The verb and the size of each request."""
    seen, call = [], jobs.queue._call

    async def record(verb, document):
        seen.append((verb, len(encode(document))))
        return await call(verb, document)

    monkeypatch.setattr(jobs.queue, "_call", record)
    monkeypatch.setattr(runner, "POLL_S", 3_600)
    return seen


async def kilobyte() -> str:
    return "x" * 1_000


def test_step_writes_same_bytes_whatever_the_length_of_the_journal(app, jobs, requests):
    @app.workflow
    async def order(flow) -> None:
        for _ in range(100):
            await flow.step(kilobyte)

    order.enqueue()
    jobs.advance()
    sizes = [size for verb, size in requests if verb == "modify" and size > 1_000]
    assert len(sizes) == 100
    assert max(sizes) < 1_450


def test_short_workflows_make_one_read_and_share_their_writes(app, jobs, requests):
    @app.workflow
    async def order(flow) -> None:
        for _ in range(10):
            await flow.step(kilobyte)

    with app.batch():
        handles = [order.enqueue() for _ in range(50)]
    jobs.advance()
    verbs = Counter(verb for verb, _ in requests)
    assert verbs["logs"] == 50
    assert verbs["modify"] < 50
    assert {handle.status().state for handle in handles} == {"finished"}


def entries_of(jobs, action) -> int:
    """Return the number of log entries of an action, beyond those of a worker that starts and stops."""
    machine, counts = jobs.queue._node._backend._machine, []
    for each in (jobs.advance, jobs.advance, action):
        index = machine.index
        each()
        counts.append(machine.index - index)
    return counts[2] - counts[1]


@pytest.mark.parametrize("max_running", [None, 1])
@pytest.mark.parametrize(("kind", "entries"), [("step", 1), ("child", 4)])
def test_log_entries_of_each_step_and_child(app, jobs, kind, entries, max_running):
    job = app.job(kilobyte)

    @app.workflow(max_running=max_running)
    async def order(flow, count: int) -> None:
        for _ in range(count):
            await getattr(flow, kind)(job)

    def run(count):
        order.enqueue(count)
        jobs.advance()

    assert entries_of(jobs, lambda: run(0)) <= 3  # the insert, the claim and the end
    assert entries_of(jobs, lambda: run(10)) <= 3 + 10 * entries


def test_log_entries_of_a_signal_with_its_wake_up(app, jobs):
    @app.workflow
    async def order(flow) -> None:
        while True:
            await flow.receive("item")

    def send():
        handle.send("item")
        jobs.advance()

    handle = order.enqueue()
    assert entries_of(jobs, send) <= 3
    assert len(handle.read().signals) == 1
