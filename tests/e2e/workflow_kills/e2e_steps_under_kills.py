"""Workflows while workers and the leader are killed: the manual's examples finish, and each step has one result.

``scripts/e2e workflow-kills`` runs these tests.
"""

import asyncio
import json
import runpy
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest
from tests.support.apps import stepping_jobs
from tests.support.apps.stepping_jobs import LOG_VARIABLE, step_violations, stepping
from tests.support.in_process.shard_pair import SECRET
from tests.support.processes.cluster import WAIT_S, ClusterProcess, until
from tests.support.processes.deployments import OF_THREE
from tests.support.processes.node import REPOSITORY, NodeProcess, child_environment, run_raftq

import raftq
from free_ports import free_ports
from raftq.client.async_client import calls_of

pytestmark = [pytest.mark.slow]

EXAMPLES: Final = REPOSITORY / "docs" / "examples"
PROGRAMS: Final = ("saga", "prices")
PREFIXES: Final = ("stepping", "saga", "prices")
JOBS: Final = 12
ROWS: Final = 10_000
KILL_AT: Final = (1, 3_500, 4_500, 8_000)  # imported rows


class Deployment(NamedTuple):
    """Running nodes. ``kill`` kills and restarts those that matter, and gets the number of earlier calls."""

    url: str
    kill: Callable[[int], None]
    worker_token: str = ""
    client_token: str = ""


def restart_leader(cluster: ClusterProcess) -> None:
    leader = cluster.leader()
    cluster.kill(leader)
    cluster.start(leader)


@contextmanager
def plain(nodes: str, folder: Path) -> Iterator[Deployment]:
    with OF_THREE[nodes](folder) as cluster:
        yield Deployment(cluster.text_url(), lambda _: restart_leader(cluster))


@contextmanager
def with_tokens(folder: Path) -> Iterator[Deployment]:
    """Three nodes, whose tokens have only the permissions that the manual asks for."""
    file = folder / "tokens.toml"

    def token(name: str, permissions: str) -> str:
        grants = [f"--grant={permissions}:/{prefix}/*" for prefix in PREFIXES]
        made = run_raftq("token", "new", name, *grants, "--file", str(file), cwd=folder)
        made.check_returncode()
        return made.stdout.strip()

    tokens = token("worker", "read,insert,claim,change,delete"), token("web", "read,insert,change")
    with ClusterProcess(folder, 3, "--tokens", str(file)) as cluster:
        cluster.token = tokens[1]
        yield Deployment(cluster.text_url(), lambda _: restart_leader(cluster), *tokens)


@contextmanager
def through_shard(folder: Path) -> Iterator[Deployment]:
    """Clients ask a node that forwards to three others. After the second kill, the prefixes move to that node."""
    file, peer = folder / "shards.toml", f"127.0.0.1:{free_ports(1)[0]}"
    main = ClusterProcess(folder, 3, "--shards", str(file), "--shard", "main")
    peers = json.dumps(["{}:{}".format(*main.peer(id_)) for id_ in main.nodes])
    file.touch(0o600)
    file.write_text(
        f'secret = "{SECRET}"\n[main]\nnodes = {peers}\n[front]\nnodes = ["{peer}"]\nprefixes = []\n'
    )
    text = f"127.0.0.1:{free_ports(1)[0]}"
    flags = ("--shards", str(file), "--shard", "front", "--peer", peer, "--text", text)
    with main, NodeProcess(folder / "front", "--node-id", "front", *flags) as front:

        def kill(earlier: int) -> None:
            restart_leader(main)
            front.kill()
            front.start()
            for prefix in PREFIXES if earlier == 1 else ():
                words = ("cluster", "move", prefix, "front", "--url", f"raftq://{text}")
                moved = run_raftq(*words, cwd=folder)
                assert moved.returncode == 0, moved.stderr

        yield Deployment(f"raftq://{text}", kill)


DEPLOYMENTS: Final = {
    "tokens": with_tokens,
    "postgres": partial(plain, "postgres"),
    "shards": through_shard,
}


def load_examples(folder: Path) -> dict[str, dict[str, Any]]:
    """Copy the examples into a directory, and return what they define."""
    return {
        name: runpy.run_path(shutil.copy(EXAMPLES / f"{name}.py", folder), run_name=name)
        for name in PROGRAMS
    }


@contextmanager
def working(folder: Path, nodes: Deployment) -> Iterator[None]:
    """Run a worker, and kill it at the end."""
    command = [sys.executable, "-m", "raftq.cli", "work", "tests.support.apps.stepping_jobs", *PROGRAMS,
               "--url", nodes.url, "--concurrency", "4", "--lease", "1s"]  # fmt: skip
    env = child_environment({LOG_VARIABLE: str(folder / "seen"), "RAFTQ_TOKEN": nodes.worker_token})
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


def steps_of(handle: raftq.WorkflowHandle[Any]) -> list[str]:
    """Wait for the end of a workflow, and return the results of its steps."""
    with suppress(raftq.JobFailed):
        handle.result(timeout=WAIT_S)
    return [step.result or step.name for step in handle.read().steps if step.kind == "step"]


@pytest.mark.parametrize("deployment", DEPLOYMENTS)
def test_step_has_one_result_despite_worker_and_leader_kills(
    tmp_path: Path, deployment: str
) -> None:
    (tmp_path / "seen").touch()
    examples = load_examples(tmp_path)
    with (
        DEPLOYMENTS[deployment](tmp_path) as nodes,
        raftq.Client(
            nodes.url, timeout=WAIT_S, credentials=raftq.Credentials(token=nodes.client_token)
        ) as client,
    ):
        for app in (stepping_jobs.app, *(program["app"] for program in examples.values())):
            app.client = client
        saga = examples["saga"]
        shipped, refused, cancelled = (
            saga["place"](saga["Order"](number, 250_000, "Ada")) for number in range(3)
        )
        total = examples["prices"]["load_all"].enqueue()
        flows = [stepping.enqueue(number) for number in range(JOBS)]
        for earlier, rows in enumerate(KILL_AT):
            with working(tmp_path, nodes):
                until(lambda rows=rows: imported(tmp_path) >= rows, f"{rows} rows are imported")
                if earlier % 2:  # under a worker that runs
                    nodes.kill(earlier)
            if not earlier % 2:
                nodes.kill(earlier)
        with working(tmp_path, nodes):
            signals = [(each, "approval", each is not refused) for each in (shipped, refused)]
            for handle, name, value in [*signals, *((each, "last", "yes") for each in flows)]:
                assert handle.send(name, value, id="click")
                handle.send(name, "again", id="click")
            until(lambda: len(cancelled.read().steps) == 3, "the order waits for approval")
            assert cancelled.cancel()
            undone = ["charge 250000", "saga.refund", "saga.release"]
            assert steps_of(shipped) == ["reserve 0", "charge 250000", "ship to Ada"]
            assert steps_of(refused) == ["reserve 1", *undone]
            assert steps_of(cancelled) == ["reserve 2", *undone]
            assert (total.result(timeout=WAIT_S), imported(tmp_path)) == (ROWS, ROWS)
            results = {number: job.result(timeout=WAIT_S) for number, job in enumerate(flows)}
    assert {result[-1] for result in results.values()} == {"yes"}
    assert list(step_violations(results, tmp_path / "seen")) == []


class Killing:
    """A worker's connection, whose leader is killed while each append is in flight, and again after its response."""

    def __init__(self, client: raftq.AsyncClient, cluster: ClusterProcess) -> None:
        self.kills = 0
        self._transport = calls_of(client)._transport
        self._cluster = cluster
        self._one_at_a_time = asyncio.Lock()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    async def call(self, verb: str, request: Any, *args: Any, **kwargs: Any) -> Any:
        if verb != "modify" or not request.appends:
            return await self._transport.call(verb, request, *args, **kwargs)
        async with self._one_at_a_time:
            killed = asyncio.create_task(asyncio.to_thread(self._kill))
            try:
                return await self._transport.call(verb, request, *args, **kwargs)
            finally:
                await killed
                await asyncio.to_thread(self._kill)

    def _kill(self) -> None:
        restart_leader(self._cluster)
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
