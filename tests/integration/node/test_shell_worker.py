"""The shell worker of ``docs/http.md`` handles each outcome of a task."""

import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.support import requirements
from tests.support.processes.cluster import until
from tests.support.processes.node import REPOSITORY, NodeProcess

from raftq import Client, Insert

pytestmark = pytest.mark.needs_tools

QUEUE = "/video/render"
HANDLER = """
read -r value; echo "$value" >>runs
case $value in
*flaky*) [ "$(grep -c flaky runs)" = 2 ] ;;
*broken*) echo no codec >&2; exit 1 ;;
*bad*) exit 65 ;;
*verbose*) printf '"%0400d"' 0 >"$PROGRESS"; sleep 1 ;;
*endless*) echo '{"pct": 40}' >"$PROGRESS"; sleep 300 ;;
esac
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("shell-worker")


@pytest.fixture(scope="module")
def client(folder: Path) -> Iterator[Client]:
    """A client of a node at which the worker runs."""
    for program in ("curl", "jq", "setsid"):
        requirements.program(program)
    page = (REPOSITORY / "docs/http.md").read_text("utf-8")
    (script,) = re.findall(r"```bash\n(.*?)```", page, re.DOTALL)
    with NodeProcess(folder / "data") as node, Client(node.text_url, timeout="60s") as client:
        client.configure(QUEUE, attempts=2, backoff="1ms")
        url = f"http://{node.facts['http']}"
        env = {"PATH": os.environ["PATH"], "RAFTQ": url, "RENEW_S": "0.3"}
        command = ["bash", "-c", script, "worker.sh", QUEUE, "sh", "-c", HANDLER]
        with subprocess.Popen(command, cwd=folder, env=env, start_new_session=True) as worker:
            try:
                yield client
            finally:
                os.killpg(worker.pid, signal.SIGTERM)  # with its curl


@pytest.mark.parametrize(
    ("value", "runs", "error"),
    [
        ("good", 1, ""),
        ("verbose", 1, ""),
        ("flaky", 2, ""),
        ("broken", 2, "exit 1: no codec"),
        ("bad", 1, "exit 65:"),
    ],
)
def test_shell_worker_reports_the_outcome(
    client: Client, folder: Path, value: str, runs: int, error: str
) -> None:
    task = client.put(QUEUE, value)
    until(lambda: not client.tasks(QUEUE))
    errors = [dead.err.strip() for dead in client.tasks(f"{QUEUE}/err") if dead.id == task.id]
    assert errors == ([error] if error else [])
    assert (folder / "runs").read_text().count(value) == runs


@pytest.mark.parametrize("fields", [{}, {"kind": "job"}], ids=["plain", "job"])
def test_shell_worker_reports_progress_and_stops_a_cancelled_task(
    client: Client, fields: dict[str, Any]
) -> None:
    (task,) = client.modify(inserts=[Insert(QUEUE, "endless", **fields)]).inserted
    until(lambda: b'"pct"' in bytes(client.tasks(QUEUE)[0].job_header_json or b""))
    client.jobs.cancel(id=task.id)
    client.put(QUEUE, "next")
    until(lambda: not client.tasks(QUEUE))
