"""Child jobs: ``map`` runs one for each item, and the parent resumes with their results."""

from collections.abc import Iterator
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest
from tests.support.client.raftq_command import Opened, invoke

from raftq import App, AsyncClient, Insert, JobFailed, Reject, current_job
from raftq.jobs import job_state
from raftq.jobs.workflows import children, steps
from raftq.testing import InMemoryApp

app = App("/shop")
packed: list[int] = []
broken: set[int] = set()


@pytest.fixture
def jobs(monkeypatch: pytest.MonkeyPatch) -> Iterator[InMemoryApp]:
    monkeypatch.setattr(children, "MAX_IDS_PER_REQUEST", 2)
    packed.clear()
    broken.clear()
    with InMemoryApp(app) as jobs:
        yield jobs


@app.job
def pack(item: int) -> datetime:
    packed.append(item)
    if item in broken:
        raise Reject("no paper")
    return datetime(2030, 1, item, tzinfo=ZoneInfo("Europe/Berlin"))


@app.job(keep="30d")
def order(count: int) -> list[int]:
    job = current_job()
    parcels = job.map(pack, range(1, count + 1))
    job.sleep("1h")
    assert all(parcel.tzinfo == ZoneInfo("Europe/Berlin") for parcel in parcels)
    return [parcel.day for parcel in parcels]


@pytest.mark.parametrize("count", [0, 1, 5])
def test_map_returns_results_in_item_order(jobs, count):
    job = order.enqueue(count)
    jobs.advance("2h")
    assert job.result() == sorted(packed) == list(range(1, count + 1))
    assert [queue.name for queue in app.client.queues("/shop/pack") if queue.tasks] == []


def test_map_waits_until_failed_child_is_requeued(jobs):
    broken.add(2)
    job = order.enqueue(3)
    jobs.advance("1d")
    assert job.status().state == "blocked"
    broken.clear()
    for part in app.jobs("failed"):
        part.requeue()
    jobs.advance("2h")
    assert job.result() == [1, 2, 3]
    assert sorted(packed) == [1, 2, 2, 3]


@app.job(keep="1h")
def label(item: int) -> int:
    packed.append(item)
    if item in broken:
        raise Reject("no paper")
    return item


@app.job(keep="30d")
def labels() -> list[int]:
    return current_job().map(label, [1, 2, 3])


def test_map_retains_finished_children_until_all_end(jobs):
    broken.add(2)
    job = labels.enqueue()
    jobs.advance("1d")
    broken.clear()
    for part in app.jobs("failed"):
        part.requeue()
    jobs.advance("2h")
    assert job.result() == [1, 2, 3]
    assert sorted(packed) == [1, 2, 2, 3]


def test_map_retains_children_if_results_cannot_be_stored(jobs, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(steps, "MAX_BYTES", 200)
        job = order.enqueue(5)
        jobs.advance()
    with pytest.raises(JobFailed, match="larger than"):
        job.result()
    job.requeue()
    jobs.advance("2h")
    assert job.result() == sorted(packed) == [1, 2, 3, 4, 5]


def test_cancel_stops_children_from_running(jobs):
    app.client.configure("/shop/pack", paused=True)
    job = order.enqueue(3)
    jobs.advance()
    assert job.cancel()
    app.client.configure("/shop/pack", paused=False)
    jobs.advance("1d")
    assert packed == []
    with pytest.raises(JobFailed, match="cancelled"):
        job.result()


@pytest.mark.parametrize("step", [1, 2])
@pytest.mark.parametrize("is_command", [False, True])
def test_requeue_during_map_runs_each_child_once(jobs, step, is_command):
    app.client.configure("/shop/pack", paused=True)
    job = order.enqueue(3)
    jobs.advance()
    before = {part.id for part in app.client.tasks("/shop/pack")}
    if is_command:
        assert invoke(Opened(jobs.queue), "requeue", job.id, "--step", str(step)).code == 0
    else:
        job.requeue(step=step)
    assert {part.id for part in app.client.tasks("/shop/pack")} == (before if step > 1 else set())
    app.client.configure("/shop/pack", paused=False)
    jobs.advance("2h")
    assert job.result() == sorted(packed) == [1, 2, 3]


def test_cancel_stops_children_enqueued_concurrently(jobs, monkeypatch):
    job, modify = order.enqueue(1), AsyncClient.modify
    step = {"call": "map", "parts": "ab", "count": 1, "until": 9}
    part = Insert(pack.queue, {"item": 1}, id=children.child_ids("ab", 1)[0])

    async def too_late(client, **given):
        monkeypatch.setattr(AsyncClient, "modify", modify)
        change = (await client.task(job.id)).change(value={"count": 1, "#": {"steps": [step]}})
        await client.modify(changes=[change], inserts=[part])
        return await client.modify(**given)

    monkeypatch.setattr(AsyncClient, "modify", too_late)
    assert job.cancel()
    jobs.advance("1d")
    assert packed == []


@pytest.mark.parametrize("was_claimed", [False, True])
def test_cancel_stops_child_claimed_or_renewed_concurrently(jobs, monkeypatch, was_claimed):
    app.client.configure("/shop/pack", paused=True)
    job, read_children = order.enqueue(1), children.read_children
    jobs.advance()

    async def then_a_worker_acts(client, ids):
        monkeypatch.setattr(children, "read_children", read_children)
        read = await read_children(client, ids)
        (part,) = read.values()
        if was_claimed:
            await client.modify(changes=[part.change(lease="1m")])
            read = await read_children(client, ids)
            (part,) = read.values()
        await client.modify(changes=[part.change(lease="1m")])
        return read

    monkeypatch.setattr(children, "read_children", then_a_worker_acts)
    assert job.cancel()
    (part,) = app.client.tasks("/shop/pack")
    assert job_state.is_done(part, "/shop/pack")


@app.job
def mismatched() -> None:
    current_job().map(pack, ["one"])


def test_map_with_invalid_item_dead_letters_job(jobs):
    job = mismatched.enqueue()
    jobs.advance()
    assert "map(" in job.status().error


def test_map_runs_children_inline():
    with app.inline():
        assert order.enqueue(2).result() == [1, 2]
