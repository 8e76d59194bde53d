"""Workflows while workers and the leader are killed: the manual's examples finish, and each step has one result."""

import asyncio
import re
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final

import pytest
from tests.support.apps import stepping_jobs
from tests.support.apps.stepping_jobs import LOG_VARIABLE, step_violations, stepping
from tests.support.processes.cluster import WAIT_S, ClusterProcess, until
from tests.support.processes.deployments import OF_THREE
from tests.support.processes.node import REPOSITORY, child_environment

import raftq

pytestmark = [pytest.mark.slow]

DOCS: Final = REPOSITORY / "docs"
PROGRAMS: Final = ("orders", "agent", "prices")
JOBS: Final = 8
ROWS: Final = 10_000
KILL_AT: Final = (1, 5_000)  # imported rows


def programs(folder: Path) -> dict[str, dict[str, Any]]:
    """Write the programs of the manual into a directory, and return what they define."""
    page = re.search(
        r"^```python\n(.*?)^```",
        (DOCS / "workflows.md").read_text("utf-8"),
        re.MULTILINE | re.DOTALL,
    )
    assert page is not None
    found = {}
    for name in PROGRAMS:
        example = DOCS / "examples" / f"{name}.py"
        code = page[1] if name == "orders" else example.read_text("utf-8")
        (folder / f"{name}.py").write_text(code, "utf-8")
        found[name] = {"__name__": name}
        exec(code, found[name])
    return found


@contextmanager
def working(folder: Path, url: str) -> Iterator[None]:
    """Run a worker, and kill it at the end."""
    command = [sys.executable, "-m", "raftq.cli", "work", "tests.support.apps.stepping_jobs", *PROGRAMS, "--url", url,
               "--concurrency", "4", "--lease", "1s"]  # fmt: skip
    env = child_environment({LOG_VARIABLE: str(folder / "seen")})
    with (folder / "worker.log").open("ab") as log:
        worker = subprocess.Popen(command, cwd=folder, env=env, stderr=log)
    try:
        yield
    finally:
        worker.kill()
        worker.wait()


def imported(folder: Path) -> int:
    """Count the rows of the import."""
    with closing(sqlite3.connect(folder / "prices.db")) as database:
        try:
            count: int = database.execute("SELECT count(*) FROM prices").fetchone()[0]
        except sqlite3.OperationalError:  # there is no table, or a killed worker has locked it
            return 0
    return count


@pytest.mark.parametrize("nodes", OF_THREE)
def test_step_has_one_result_despite_worker_and_leader_kills(tmp_path: Path, nodes: str) -> None:
    (tmp_path / "seen").touch()
    page = programs(tmp_path)
    with (
        OF_THREE[nodes](tmp_path) as cluster,
        raftq.Client(cluster.text_url(), timeout=60) as client,
    ):
        for app in (stepping_jobs.app, *(program["app"] for program in page.values())):
            app.client = client
        total = page["prices"]["load_all"].enqueue()
        order = page["orders"]["order"].enqueue(7)
        answer = page["agent"]["answer"].enqueue("Where is my parcel?")
        flows = [stepping.enqueue(number) for number in range(JOBS)]
        for rows in KILL_AT:
            with working(tmp_path, cluster.text_url()):
                until(lambda rows=rows: imported(tmp_path) >= rows, f"{rows} rows are imported")
            leader = cluster.leader()
            cluster.kill(leader)
            cluster.start(leader)
        with working(tmp_path, cluster.text_url()):
            for job, name in [
                (order, "approved"),
                (answer, "approval"),
                *((job, "last") for job in flows),
            ]:
                assert job.send(name, "yes", id="click")
                job.send(name, "again", id="click")
            assert order.result(timeout=WAIT_S) == "receipt 7"
            assert answer.result(timeout=WAIT_S) == "The parcel comes on Monday."
            assert (total.result(timeout=WAIT_S), imported(tmp_path)) == (ROWS, ROWS)
            results = {number: job.result(timeout=WAIT_S) for number, job in enumerate(flows)}
    assert {result[-1] for result in results.values()} == {"yes"}
    assert list(step_violations(results, tmp_path / "seen")) == []


class Killing:
    """The connection of a worker, whose leader is killed while each append is in flight, and again after its response."""

    def __init__(self, client: raftq.AsyncClient, cluster: ClusterProcess) -> None:
        self.kills = 0
        self._transport = client._calls._transport
        self._cluster = cluster
        self._one_at_a_time = asyncio.Lock()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    async def call(self, verb: str, request: Any, *args: Any, **kwargs: Any) -> Any:
        if verb != "modify" or not any(
            doc.namespace.endswith("/journal") for doc in request.doc_inserts
        ):
            return await self._transport.call(verb, request, *args, **kwargs)
        async with self._one_at_a_time:
            killed = asyncio.create_task(asyncio.to_thread(self._kill))
            try:
                return await self._transport.call(verb, request, *args, **kwargs)
            finally:
                await killed
                await asyncio.to_thread(self._kill)

    def _kill(self) -> None:
        leader = self._cluster.leader()
        self._cluster.kill(leader)
        self._cluster.start(leader)
        self.kills += 1


@pytest.mark.parametrize("nodes", OF_THREE)
def test_step_has_one_result_with_leader_killed_at_each_append(
    tmp_path: Path, nodes: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(LOG_VARIABLE, str(tmp_path / "seen"))

    async def work(cluster: ClusterProcess) -> list[str]:
        async with raftq.AsyncClient(cluster.text_url(), timeout=WAIT_S) as client:
            killing: Any = Killing(client, cluster)
            worker = stepping_jobs.app.worker(client=raftq.AsyncClient(transport=killing))
            job = await stepping.aenqueue(0)
            await job.asend("last", "yes")
            serving = asyncio.create_task(worker.serve())
            try:
                return await job.aresult(timeout=4 * WAIT_S)
            finally:
                worker.stop_when_done()
                await serving
                assert killing.kills >= 2 * stepping_jobs.RESULTS

    with (
        OF_THREE[nodes](tmp_path) as cluster,
        raftq.Client(cluster.text_url(), timeout=WAIT_S) as stepping_jobs.app.client,
    ):
        result = asyncio.run(work(cluster))
    assert result[-1] == "yes"
    assert list(step_violations({0: result}, tmp_path / "seen")) == []
