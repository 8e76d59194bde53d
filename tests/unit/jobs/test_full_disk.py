"""Jobs and workflows on a node whose disk is too full for new tasks and results."""

import pytest

import raftq
from raftq.testing import InMemoryApp
from raftq.transport.backoff import Backoff
from raftq.worker.outcomes import commits
from raftq.workflows import journal
from raftq_cluster.backends.status import NO_LIMIT, NodeLimit
from raftq_cluster.service.limits import Limits

MIB = 2**20


class Disk:
    """Makes the in-memory node report the figures of a Raft node with few tasks."""

    def __init__(self, load):
        self._load = load
        self._room = NO_LIMIT

    def load(self):
        return self._load()._replace(disk_room=self._room, spare_reserve_bytes=47 * MIB)

    def fill(self, left_bytes=20 * MIB):
        self._room = NodeLimit(left_bytes - Limits().min_disk_free_bytes, "n1")

    def free(self):
        self._room = NO_LIMIT


@pytest.fixture
def app():
    return raftq.App("/shop")


@pytest.fixture
def jobs(app, monkeypatch):
    monkeypatch.setattr(journal, "FULL_STORE_WAIT_S", 0)
    monkeypatch.setattr(commits, "RETRY", Backoff(0.001, 0.001))
    monkeypatch.setattr(commits, "FULL_QUEUE_LEASE_FRACTION", 1e-9)
    with InMemoryApp(app) as in_memory:
        yield in_memory


@pytest.fixture
def disk(jobs, monkeypatch):
    backend = jobs.queue._node._backend
    disk = Disk(backend.load)
    monkeypatch.setattr(backend, "load", disk.load)
    return disk


@pytest.fixture
def runs():
    return []


# With 20 MiB, failures use the spare part of the reserve. With 12 MiB, draining needs all that is left.
each_level = pytest.mark.parametrize("left_mib", [20, 12])


@each_level
@pytest.mark.parametrize(("attempts", "state"), [(1, "failed"), (3, "retrying")])
def test_job_obeys_attempts_and_backoff_on_full_disk(
    app, jobs, disk, runs, attempts, state, left_mib
):
    @app.job(attempts=attempts, backoff=["1h"])
    async def charge() -> None:
        runs.append("charge")
        raise ValueError("declined " * 1_500)

    handle = charge.enqueue()
    disk.fill(left_mib * MIB)
    jobs.advance("30s")
    status = handle.status()
    assert (len(runs), status.state, status.attempt) == (1, state, 1)
    assert status.error.startswith("ValueError: declined")


def test_job_with_unsaved_progress_obeys_attempts_on_full_disk(app, jobs, disk, runs):
    @app.job(attempts=1)
    async def charge() -> None:
        runs.append("charge")
        raftq.current_job().progress = "x" * 5_000
        raise ValueError("declined")

    handle = charge.enqueue()
    disk.fill(12 * MIB)
    jobs.advance("30s")
    assert (len(runs), handle.status().state) == (1, "failed")


@each_level
def test_batch_job_obeys_backoff_on_full_disk(app, jobs, disk, runs, left_mib):
    @app.batch_job(size=3, backoff=["1h"])
    async def charge(orders: list[int]) -> None:
        runs.extend(orders)
        raise ValueError("declined " * 1_500)

    handles = [charge.enqueue(order) for order in range(3)]
    disk.fill(left_mib * MIB)
    jobs.advance("30s")
    assert (sorted(runs), [handle.status().attempt for handle in handles]) == ([0, 1, 2], [1] * 3)


def test_job_whose_result_a_full_disk_refuses_uses_an_attempt(app, jobs, disk, runs):
    @app.job(attempts=1, keep="1h")
    async def render() -> str:
        runs.append("render")
        return "x" * 2_000

    handle = render.enqueue()
    disk.fill()
    jobs.advance("30s")
    assert (len(runs), handle.status().state) == (1, "failed")
    assert "min_disk_free_bytes" in handle.status().error


def test_child_that_fails_on_full_disk_runs_once_and_its_parent_catches_the_error(
    app, jobs, disk, runs
):
    @app.job(attempts=1)
    async def charge() -> None:
        runs.append("charge")
        disk.fill()
        raise KeyError("card")

    @app.workflow
    async def order(flow) -> str:
        try:
            await flow.child(charge)
        except KeyError as error:
            return error.args[0]
        return "paid"

    handle = order.enqueue()
    jobs.advance("30s")
    disk.free()
    jobs.advance("2m")
    assert (len(runs), handle.result(0)) == (1, "card")


def test_child_whose_exception_does_not_fit_runs_once(app, jobs, disk, runs):
    @app.job(attempts=1)
    async def charge() -> None:
        runs.append("charge")
        disk.fill(12 * MIB)
        raise KeyError("card")

    @app.workflow
    async def order(flow) -> str:
        try:
            await flow.child(charge)
        except RuntimeError as error:
            return str(error)
        return "paid"

    handle = order.enqueue()
    jobs.advance("30s")
    disk.free()
    jobs.advance("2m")
    assert (len(runs), "KeyError" in handle.result(0)) == (1, True)


@each_level
@pytest.mark.parametrize("attempts", [1, 2])
def test_step_that_fails_on_full_disk_obeys_attempts(app, jobs, disk, runs, attempts, left_mib):
    async def charge() -> None:
        runs.append("charge")
        if len(runs) == 1:
            disk.fill(left_mib * MIB)
        raise ValueError("declined")

    @app.workflow(attempts=attempts)
    async def order(flow) -> None:
        await flow.step(charge)

    handle = order.enqueue()
    jobs.advance("5m")
    disk.free()
    jobs.advance("5m")
    assert (len(runs), handle.status().state) == (attempts, "failed")


def test_steps_whose_results_a_full_disk_refuses_use_an_attempt(app, jobs, disk, runs):
    async def render() -> str:
        runs.append("render")
        disk.fill()
        return "x" * 2_000

    @app.workflow(attempts=1)
    async def order(flow) -> None:
        await flow.step(render)
        await flow.sleep(1)  # finishing would free the space

    handle = order.enqueue()
    jobs.advance("3m")
    disk.free()
    jobs.advance("2m")
    assert (len(runs), handle.status().state) == (1, "failed")


def test_workflow_does_not_catch_the_refusal_of_a_result(app, jobs, disk, runs):
    """DBOS 3.9.0 on SQLite raises the error of recording a step from the step's call.

    So ``except Exception`` takes the failure branch there, although the step has succeeded.
    """

    async def charge() -> str:
        runs.append("charge")
        if len(runs) == 1:
            disk.fill()
        return "x" * 2_000

    @app.workflow
    async def order(flow) -> str:
        try:
            await flow.step(charge)
        except Exception:  # noqa: BLE001 - as in an application
            runs.append("except")
            return "refunded"
        await flow.sleep(1)  # finishing would free the space
        return "paid"

    handle = order.enqueue()
    jobs.advance("3m")
    disk.free()
    jobs.advance("2m")
    assert (runs, handle.result(0)) == (["charge", "charge"], "paid")


def test_delayed_jobs_run_when_they_fall_due_on_full_disk(app, jobs, disk, runs):
    """Huey 3.6.1 drops the scheduled tasks that fall due while Redis is full."""

    @app.job
    async def remind(name: str) -> None:
        runs.append(name)

    remind.options(delay="1m").enqueue("while full")
    remind.options(delay="1h").enqueue("afterwards")
    disk.fill(left_bytes=0)
    jobs.advance("2m")
    assert runs == ["while full"]
    disk.free()
    jobs.advance("1h")
    assert runs == ["while full", "afterwards"]


def test_requeue_moves_all_jobs_that_it_reports_on_full_disk(app, jobs, disk, runs):
    """On a full disk, ``kick`` of beanstalkd 1.12 reports that it has moved jobs, but moves none."""
    declined = set(range(20))

    @app.job(attempts=1)
    async def charge(order: int) -> None:
        if order in declined:
            raise ValueError("declined")
        runs.append(order)

    for order in range(20):
        charge.enqueue(order)
    jobs.advance()
    declined.clear()
    disk.fill(left_bytes=0)
    assert app.client.requeue("/shop") == 20
    jobs.advance()
    assert sorted(runs) == [*range(20)]
