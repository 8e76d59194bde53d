"""Each of several concurrent waits for signals keeps its own timeout, through replays and safe deploys."""

import asyncio

import pytest
from tests.unit.workflows.deploys import deploy

from raftq.wire.journal.entries import MAX_ENTRY_COMMANDS

MANY = " ".join(f"paid-{number}" for number in range(12))
# The names of two waits, before and after a deploy.
NAMES = [
    (["paid cancel", "sent cancel"], ["cancel paid", "cancel sent"]),
    (["paid", "sent"], ["cancel paid", "sent"]),
    (["paid", "sent"], ["cancel paid", "cancel sent"]),
    (["void paid", "paid sent"], ["cancel void paid", "paid sent"]),
    ([MANY, "sent"], [f"cancel {MANY}", "sent"]),
]


def release(app, names, timeouts_h):
    """Deploy a workflow that returns for each wait the hours until its timeout, or None if a signal has come."""

    async def wait(flow, names, timeout_h) -> int | None:
        began = flow.now()
        try:
            await flow.receive_any(*names.split(), "stop", timeout=timeout_h and f"{timeout_h}h")
        except TimeoutError:
            return round((flow.now() - began).total_seconds() / 3_600)
        return None

    async def order(flow) -> list[int | None]:
        waits = [wait(flow, *each) for each in zip(names, timeouts_h, strict=True)]
        hours = await asyncio.gather(*waits)
        await flow.sleep("5h")
        return hours

    return deploy(app, order, keep="2d")


def finish(jobs, handle):
    jobs.advance("3h")
    handle.send("stop")
    jobs.advance("6h")
    return handle.result()


@pytest.mark.parametrize(
    ("before", "after"), [*NAMES, (["void", "paid"], ["paid void", "cancel paid"])]
)
@pytest.mark.parametrize("waited", ["5m", "3h"])
def test_receive_any_keeps_its_timeout_if_its_names_change(app, jobs, waited, before, after):
    handle = release(app, before, [1, 2]).enqueue()
    jobs.advance(waited)
    release(app, after, [1, 2])
    assert finish(jobs, handle) == [1, 2]


@pytest.mark.parametrize("count", [MAX_ENTRY_COMMANDS, MAX_ENTRY_COMMANDS + 1])
@pytest.mark.parametrize("name", ["vote", "vote-{}"])
def test_receive_any_keeps_its_timeout_in_a_full_journal_entry(app, jobs, name, count):
    before = [name.format(number) for number in range(count)]
    timeouts_h = [1 + number % 2 for number in range(count)]
    handle = release(app, before, timeouts_h).enqueue()
    jobs.advance("5m")
    release(app, [f"{each} cancel" for each in before], timeouts_h)
    assert finish(jobs, handle) == timeouts_h


@pytest.mark.parametrize(("before", "after"), NAMES)
@pytest.mark.parametrize(
    ("old_h", "new_h"), [([None, 2], [2, 2]), ([None, 2], [1, 3]), ([2, 2], [None, 2])]
)
def test_receive_any_keeps_its_timeout_if_that_of_another_wait_changes(
    app, jobs, before, after, old_h, new_h
):
    handle = release(app, before, old_h).enqueue()
    jobs.advance("5m")
    release(app, after, new_h)
    assert finish(jobs, handle) == [None, 2]


@pytest.mark.parametrize("names", [["paid cancel", "sent cancel"], [MANY, "sent"]])
def test_timeline_gives_each_wait_its_own_timeout(app, jobs, names):
    handle = release(app, names, [9, 1]).enqueue()
    jobs.advance("2h")
    waits = [(it.state, it.timer) for it in handle.read().signal_waits]
    assert waits == [("open", 1), ("timed_out", 2)]
