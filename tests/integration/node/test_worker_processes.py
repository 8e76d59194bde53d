"""``raftq work --processes``: real workers are killed, freeze, leave and are left alone, and no job is lost."""

import os
import select
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest
from tests.support.processes.cluster import until
from tests.support.processes.node import NodeProcess, child_environment
from tests.support.processes.process_end import pidfd_open

import raftq
from raftq.wire.worker_names import release_of

PATIENCE_S: Final = 120.0
WEEKLY: Final = pytest.mark.weekly  # for tests that wait out leases, and have a unit test in CI
SHOP: Final = """
import asyncio, ctypes, os, pathlib, signal, threading, time, raftq

app = raftq.App("/shop")

@app.job(keep="1h")
def pid() -> int:
    return os.getpid()

@app.job(keep="1h")
def index() -> str:
    return os.environ["RAFTQ_PROCESS_INDEX"]

@app.job(keep="1h")
def trouble(name: str) -> str:
    try:
        pathlib.Path(name).touch(exist_ok=False)
    except FileExistsError:
        return "done by another"
    if name in ("killed", "stopped"):
        os.kill(os.getpid(), signal.SIGKILL if name == "killed" else signal.SIGSTOP)
    return str(sum(range(10**13)))           # in C, without ever letting go of the GIL

@app.job(keep="1h", attempts=1)
def too_big() -> None:
    os.kill(os.getpid(), signal.SIGKILL)

@app.job(keep="1h", timeout="1h", attempts=1)
def wait_for(name: str) -> str:
    pathlib.Path(f"{name} is awaited").touch()
    while not pathlib.Path(name).exists():
        time.sleep(0.01)
    return name

@app.job(keep="1h", timeout="100ms")
def block() -> None:
    raftq.worker.execution.STUCK_S = 0.1
    threading.Thread(target=time.sleep, args=[1_000], daemon=False).start()  # as in a thread pool
    time.sleep(1_000)

def hang(how: str) -> None:
    with open("runs", "a") as runs:
        print(how, file=runs)
    (ctypes.PyDLL(None) if "gil" in how else time).sleep(1_000)  # PyDLL keeps the GIL

in_thread = app.job(name="in_thread", keep="1h", timeout="500ms", attempts=1)(hang)

@app.job(keep="1h", timeout="500ms", attempts=1)
async def on_loop(how: str) -> None:
    if how == "to_thread":
        raftq.worker.execution.STUCK_S = 0.1
        await asyncio.to_thread(hang, how)
    if how == "subtask":
        await asyncio.gather(on_loop("in a subtask"))
    hang(how)

@app.job(keep="1h")
async def block_loop(seconds: int) -> None:
    time.sleep(seconds)

@app.job(keep="1h", timeout="5s", attempts=1)
def brief() -> None:
    pathlib.Path("brief has begun").touch()
    for _ in range(20):
        time.sleep(0.1)

@app.job(keep="1h", timeout="1h", attempts=1)
def solve(seconds: int = 8) -> int:
    with open("runs", "a") as runs:
        print("solve", file=runs)
    ctypes.PyDLL(None).sleep(seconds)  # longer than the lease
    pathlib.Path("solved").touch()
    return os.getpid()

@app.workflow(keep="1h")
async def solve_in_step(flow) -> int:
    return await flow.step(solve)

@app.workflow
async def in_step(flow, how: str) -> None:
    await flow.step(in_thread if how == "gil" else on_loop, how)

@app.workflow(timeout="500ms")
def in_body(flow, how: str) -> None:
    hang(how)
"""


class Shop(NamedTuple):
    """A folder with jobs, and the node for them."""

    folder: Path
    url: str
    enqueue: Callable[..., raftq.Job[Any]]

    def log(self) -> str:
        return (self.folder / "log").read_text()

    @contextmanager
    def work(self, *options: str) -> Iterator["subprocess.Popen[bytes]"]:
        command = [sys.executable, "-m", "raftq.cli", "work", "shop", "--url", self.url, *options]
        with (
            (self.folder / "log").open("wb") as log,
            subprocess.Popen(command, cwd=self.folder, env=child_environment(), stderr=log) as work,
        ):
            try:
                yield work
            finally:
                work.kill()


@contextmanager
def opened_shop(folder: Path) -> Iterator[Shop]:
    (folder / "shop.py").write_text(SHOP)
    names: dict[str, Any] = {}
    exec(SHOP, names)
    with (
        NodeProcess(folder / "node", "--backend", "memory") as node,
        raftq.Client(node.text_url) as client,
    ):
        names["app"].client = client
        yield Shop(folder, node.text_url, lambda name, *given: names[name].enqueue(*given))


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    with opened_shop(tmp_path) as opened:
        yield opened


def test_work_single_process_restarts_after_job_ends(shop: Shop) -> None:
    with shop.work() as worker:
        job = shop.enqueue("wait_for", "new code")
        until((shop.folder / "new code is awaited").exists)
        worker.send_signal(signal.SIGUSR1)
        until(lambda: "claiming no more tasks; still running: 1" in shop.log())
        (shop.folder / "new code").touch()
        assert job.result(timeout=PATIENCE_S) == "new code"
        assert shop.enqueue("pid").result(timeout=PATIENCE_S) == worker.pid
        worker.send_signal(signal.SIGQUIT)
        assert worker.wait(PATIENCE_S) == 0


@pytest.mark.parametrize("options", [(), ("--processes", "1")], ids=["alone", "supervised"])
def test_work_reports_no_old_release_after_a_reload(shop: Shop, options: tuple[str, ...]) -> None:
    with shop.work("--release", "v1", *options) as worker, raftq.Client(shop.url) as client:

        def release() -> str:
            job = shop.enqueue("pid")
            job.result(timeout=PATIENCE_S)
            return release_of(client.history.search(id=job.id).records[0].attempts[-1].worker)

        assert release() == "v1"
        worker.send_signal(signal.SIGUSR1)
        until(lambda: release() == "v1-reloaded")


def test_work_sigterm_lets_job_finish(shop: Shop) -> None:
    with shop.work("--processes", "1") as supervisor:
        job = shop.enqueue("wait_for", "go")
        # The state "running" is too early: the claim may be on its way to the worker, which then hands the job back.
        until((shop.folder / "go is awaited").exists)
        supervisor.terminate()
        until(lambda: "claiming no more tasks; still running: 1" in shop.log())
        (shop.folder / "go").touch()
        assert supervisor.wait(PATIENCE_S) == 0
    assert job.result(timeout=PATIENCE_S) == "go"


def test_work_replaces_process_with_stuck_job_after_its_other_jobs(shop: Shop) -> None:
    # With this lease, the supervisor would take long to kill a process that fails to exit.
    with shop.work("--processes", "1", "--concurrency", "3", "--lease", "10m"):
        healthy = shop.enqueue("wait_for", "go")
        until((shop.folder / "go is awaited").exists)
        old_pid = shop.enqueue("pid").result(timeout=PATIENCE_S)
        blocked = shop.enqueue("block")
        until(lambda: "claiming no more tasks" in shop.log())
        assert shop.enqueue("pid").result(timeout=PATIENCE_S) != old_pid
        (shop.folder / "go").touch()
        until(lambda: not Path(f"/proc/{old_pid}").exists())
    assert (healthy.status().state, healthy.status().attempt) == ("finished", 0)
    assert "timed out" in blocked.status().error


@pytest.mark.parametrize(
    ("function", "how"),
    [("on_loop", "gil"), ("on_loop", "subtask"), ("on_loop", "to_thread"), ("in_thread", "gil"),
     ("in_step", "call"), ("in_step", "gil"), ("in_body", "call")],
)  # fmt: skip
def test_work_counts_one_failure_for_any_overrun(shop: Shop, function: str, how: str) -> None:
    concurrency = "1" if how == "gil" else "3"  # the holder of the GIL is known only if it is alone
    with shop.work("--processes", "1", "--concurrency", concurrency, "--lease", "6s"):
        old_pid = shop.enqueue("pid").result(timeout=PATIENCE_S)
        with pytest.raises(raftq.JobFailed, match=r"timed out after 0\.5 s"):
            shop.enqueue(function, how).result(timeout=PATIENCE_S)
        assert shop.enqueue("pid").result(timeout=PATIENCE_S) != old_pid
    assert len((shop.folder / "runs").read_text().splitlines()) == 1


def test_work_reports_death_without_waiting_for_lease(shop: Shop) -> None:
    with (
        shop.work("--processes", "1", "--lease", "10m"),
        pytest.raises(raftq.JobFailed, match=r"process \d+ on .* was killed by SIGKILL"),
    ):
        shop.enqueue("too_big").result(timeout=PATIENCE_S)
    assert shop.log().count("has died") == 2


def test_work_keeps_leases_while_step_holds_gil_within_timeout(shop: Shop) -> None:
    with shop.work("--processes", "1", "--lease", "6s"):
        pid = shop.enqueue("pid").result(timeout=PATIENCE_S)
        jobs = [shop.enqueue("solve_in_step"), shop.enqueue("pid")]
        assert [job.result(timeout=PATIENCE_S) for job in jobs] == [pid, pid]
    assert (shop.folder / "runs").read_text() == "solve\n"
    assert "holds the GIL of process" in shop.log()


@pytest.mark.parametrize(
    ("call", "logged", "state"),
    [
        pytest.param(("pid",), "still running: ", "finished", id="retiring"),
        pytest.param(("trouble", "killed"), "has died", "finished", id="dead"),
        pytest.param(("on_loop", "call"), "has died", "failed", id="overrun"),
        pytest.param(("trouble", "gil"), "has died", "finished", id="frozen"),
        pytest.param(("in_thread", "gil"), "has died", "failed", id="frozen-late", marks=WEEKLY),
        pytest.param(("trouble", "stopped"), "has died", "finished", id="stopped", marks=WEEKLY),
        pytest.param(("block_loop", 8), "a thread renews", "finished", id="blocked", marks=WEEKLY),
    ],
)
def test_work_spares_healthy_neighbour(
    shop: Shop, call: tuple[object, ...], logged: str, state: str
) -> None:
    """The states busy, stuck and isolating have tests of their own."""
    limit = ("--max-jobs", "2") if call == ("pid",) else ()
    with shop.work("--processes", "1", "--concurrency", "3", "--lease", "5s", *limit):
        neighbour = shop.enqueue("wait_for", "go")
        until((shop.folder / "go is awaited").exists)
        culprit = shop.enqueue(*call)
        until(lambda: logged in shop.log())
        (shop.folder / "go").touch()
        assert neighbour.result(timeout=PATIENCE_S) == "go"
        until(lambda: culprit.status().state == state)
    assert (neighbour.status().attempt, culprit.status().attempt) == (0, state == "failed")


@WEEKLY
def test_work_finishes_job_that_holds_gil_and_its_neighbour_with_short_timeout(shop: Shop) -> None:
    with shop.work("--processes", "1", "--concurrency", "3", "--lease", "5s"):
        neighbour = shop.enqueue("brief")
        until((shop.folder / "brief has begun").exists)
        assert shop.enqueue("solve", 10).result(timeout=PATIENCE_S)
        assert neighbour.result(timeout=PATIENCE_S) is None


@WEEKLY
def test_work_aborts_cancelled_job_that_holds_gil(shop: Shop) -> None:
    with shop.work("--processes", "1", "--lease", "8s"):
        job = shop.enqueue("solve", 18)
        until((shop.folder / "runs").exists)
        assert job.cancel()
        assert shop.enqueue("pid").result(timeout=PATIENCE_S)
        until(lambda: job.status().state == "cancelled")
    assert not (shop.folder / "solved").exists()


def test_work_claims_other_jobs_while_suspect_runs_alone(shop: Shop) -> None:
    suspect = shop.enqueue("wait_for", "go")
    with raftq.Client(shop.url) as client:
        client.modify(changes=[client.task(suspect.id).change(expired_leases=2)])
    with shop.work("--processes", "1", "--concurrency", "3"):
        until((shop.folder / "go is awaited").exists)
        assert shop.enqueue("pid").result(timeout=PATIENCE_S)
        assert "it runs alone" in shop.log()
        (shop.folder / "go").touch()
        until(lambda: "stopped: " in shop.log())  # so that only one process claims again
    assert suspect.result() == "go"


def test_killed_supervisor_leaves_no_worker_even_frozen_one(shop: Shop) -> None:
    with shop.work("--processes", "2") as supervisor:
        children = Path(f"/proc/{supervisor.pid}/task/{supervisor.pid}/children")
        until(lambda: len(children.read_text().split()) == 3)  # two workers, and their guard
        job = shop.enqueue("trouble", "frozen and alone")
        until((shop.folder / "frozen and alone").exists)
        ends = [pidfd_open(int(pid)) for pid in children.read_text().split()]
        supervisor.send_signal(signal.SIGKILL)
        for end in ends:
            assert select.select([end], [], [], PATIENCE_S)[0]  # the process has ended
            os.close(end)
    assert job.cancel()


@pytest.fixture(scope="module")
def staffed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    """A shop with workers for the rest of the tests. Its leases are short, because these tests wait them out."""
    with (
        opened_shop(tmp_path_factory.mktemp("shop")) as shop,
        shop.work("--processes", "2", "--max-jobs", "3", "--lease", "1s") as supervisor,
    ):
        yield shop
        supervisor.terminate()
        assert supervisor.wait(PATIENCE_S) == 0


def test_work_max_jobs_recycles_worker_without_losing_job(staffed: Shop) -> None:
    jobs = [staffed.enqueue("pid") for _ in range(8)]
    pids = Counter(job.result(timeout=PATIENCE_S) for job in jobs)
    assert max(pids.values()) <= 3
    assert staffed.enqueue("index").result(timeout=PATIENCE_S) in {"0", "1"}


def test_job_of_killed_worker_is_done_by_another(staffed: Shop) -> None:
    assert staffed.enqueue("trouble", "killed").result(timeout=PATIENCE_S) == "done by another"


def test_supervisor_logs_stack_of_frozen_worker_and_kills_it(staffed: Shop) -> None:
    assert staffed.enqueue("trouble", "frozen").result(timeout=PATIENCE_S) == "done by another"
    until(lambda: "has died (Aborted)" in staffed.log())
    assert "in trouble" in staffed.log()
