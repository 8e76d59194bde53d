"""A new step or child gets no set, because its copy could have another order than the workflow's own."""

import asyncio
from dataclasses import dataclass
from typing import Any, NamedTuple

import pytest
from tests.unit.workflows.deploys import deploy

import raftq
from raftq.workflows.calls import values

REGIONS = {"no", "us", "ca"}


@dataclass
class User:
    roles: set[str]


class Pair(NamedTuple):
    name: str
    roles: set[str]


@pytest.fixture(params=["step", "child", "map"])
def release(request, app, log):
    @app.job
    def rate(regions: Any) -> None:
        log.append("rated")

    def release(value):
        async def order(flow) -> None:
            undoable = flow.options(undo=lambda _: log.append("refunded"))
            await undoable.step(log.append, "charged")
            await getattr(flow, request.param)(rate, [value] if request.param == "map" else value)
            await flow.sleep("1h")

        return deploy(app, order)

    return release


@pytest.mark.parametrize("value", [REGIONS, frozenset(), {"rows": [(1, REGIONS)]}])
def test_call_with_a_set_waits_for_code_that_sorts_it(jobs, log, release, value):
    handle = release(value).enqueue()
    jobs.advance("5m")
    assert (handle.status().state, log) == ("retrying", ["charged"])
    assert "pass sorted(" in handle.status().error
    assert "raftq fork" not in handle.status().error
    with pytest.raises(raftq.CodeChanged, match="pass sorted"):
        handle.check()
    release(sorted(REGIONS))
    jobs.advance("2h")
    assert (handle.status().state, log) == ("finished", ["charged", "rated"])


def test_call_with_a_set_continues_after_a_requeue(jobs, log, release):
    handle = release(REGIONS).enqueue()
    jobs.advance("2h")
    assert handle.status().state == "failed"
    release(sorted(REGIONS))
    handle.requeue()
    jobs.advance("2h")
    assert (handle.status().state, log) == ("finished", ["charged", "rated"])


def test_call_with_a_set_lets_its_workflow_be_cancelled(jobs, log, release):
    handle = release(REGIONS).enqueue()
    jobs.advance()
    handle.cancel()
    jobs.advance("5m")
    assert (handle.status().state, log) == ("cancelled", ["charged", "refunded"])


@pytest.mark.parametrize("value", [[User(REGIONS)], Pair("ada", REGIONS)])
def test_call_accepts_a_set_in_a_record(jobs, release, value):
    handle = release(value).enqueue()
    jobs.advance("2h")
    assert handle.status().state == "finished"


def test_replay_accepts_a_recorded_call_with_a_set(jobs, log, release, monkeypatch):
    """Versions 0.1.0 and 0.2.0 have recorded such calls."""
    with monkeypatch.context() as patch:
        patch.setattr(values, "has_set", lambda _: False)
        handle = release(REGIONS).enqueue()
        jobs.advance()
    jobs.advance("2h")
    assert (handle.status().state, log) == ("finished", ["charged", "rated"])


def test_call_with_a_set_repeats_no_concurrent_work(app, jobs, log):
    @app.job
    def ship() -> None:
        log.append("shipped")

    def release(regions):
        async def order(flow) -> None:
            await flow.step(log.append, "charged")
            await asyncio.gather(flow.child(len_of, regions), flow.child(ship))

        return deploy(app, order)

    @app.job
    def len_of(regions: Any) -> int:
        return len(regions)

    handle = release(REGIONS).enqueue()
    jobs.advance("5m")
    release(sorted(REGIONS))
    jobs.advance("10m")
    assert (handle.status().state, log) == ("finished", ["charged", "shipped"])


def test_undo_and_enqueue_accept_a_set(app, jobs, log):
    @app.job
    def note(regions: set[str]) -> None:
        log.append(regions)

    def reserve() -> set[str]:
        return REGIONS

    @app.workflow
    async def order(flow) -> None:
        await flow.options(undo=log.append).step(reserve)
        await flow.enqueue(note, REGIONS)
        await flow.compensate()

    order.enqueue()
    jobs.advance()
    assert log == [REGIONS, REGIONS]


def test_has_set_ends_although_a_list_contains_itself():
    rows = [1]
    rows.append(rows)
    assert not values.has_set([rows])
