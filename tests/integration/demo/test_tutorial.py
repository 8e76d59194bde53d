"""The programs and commands of ``docs/tutorial.md`` give the results that it promises.

On Linux, they run without the calls that macOS lacks.
"""

import os
import re
import runpy
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest
from tests.support.processes.cluster import until
from tests.support.processes.node import (
    REPOSITORY,
    STOP_S,
    NodeProcess,
    child_environment,
    run_module,
)

import raftq
from free_ports import free_ports

pytestmark = pytest.mark.slow

PAGE: Final = (REPOSITORY / "docs/tutorial.md").read_text("utf-8")
FILES: Final = re.findall(r"^```python\n# (\S+)\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
LIKE_MACOS: Final = {"PYTHONPATH": str(REPOSITORY / "tests/e2e/platforms/macos")}


class Reader:
    """Types the tutorial's commands in a directory with its files."""

    def __init__(self, folder: Path, node: NodeProcess) -> None:
        self.folder = folder
        self.node = node
        self.env = LIKE_MACOS | {"RAFTQ_URL": node.text_url}
        for name, code in FILES:
            (folder / name).write_text(code.replace("http://127.0.0.1:7677", node.http_url))

    def run(self, command: str, id_: str = "") -> str:
        """Return the output of a command, with its errors."""
        assert command in PAGE
        program, *words = command.replace("$ID", id_).split()
        module = words.pop(0).removesuffix(".py") if program == "python" else "raftq.cli"
        ran = run_module(module, *words, cwd=self.folder, env=self.env)
        return ran.stdout + ran.stderr

    @contextmanager
    def worker(self, *modules: str) -> Iterator[None]:
        command = [sys.executable, "-m", "raftq.cli", "work", *modules]
        with subprocess.Popen(command, cwd=self.folder, env=child_environment(self.env)) as worker:
            try:
                yield
            finally:
                worker.terminate()
                worker.wait(STOP_S)


@pytest.fixture(scope="module")
def reader(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Reader]:
    folder = tmp_path_factory.mktemp("tutorial")
    with NodeProcess(folder / "data", env=LIKE_MACOS) as node:
        yield Reader(folder, node)


def test_tutorial_job_fails_and_is_requeued(reader: Reader) -> None:
    with reader.worker("shop", "--reload"), raftq.Client(reader.node.text_url) as client:
        assert reader.run("python shop.py 100 USD") == "90.0\n"
        assert "JobFailed: KeyError: 'CHF'" in reader.run("python shop.py 100 CHF")
        assert "CHF" in reader.run("raftq jobs /shop --state failed")
        before = {worker.name for worker in client.workers()}
        shop = reader.folder / "shop.py"
        shop.write_text(shop.read_text().replace("RATES = {", 'RATES = {"CHF": 1.5, '))
        until(lambda: any(one.name not in before for one in client.workers()), "it has reloaded")
        assert "1 task requeued" in reader.run("raftq requeue /shop --all")
        runpy.run_path(str(reader.folder / "send.py"))["sqs"].close()
        assert client.wait_empty("/shop/to_euros", timeout="1m")
    history = reader.run("raftq history /shop/to_euros")
    assert sorted(re.findall(r'"result": ?([\d.]+)', history)) == ["150.0", "60.0", "90.0"]


def test_tutorial_workflow_finishes_after_signal(reader: Reader) -> None:
    id_ = reader.run("python orders.py").strip()
    assert reader.run("raftq send $ID approval true", id_) == "sent\n"
    with reader.worker("shop", "orders"), raftq.Client(reader.node.text_url) as client:
        assert client.wait_empty("/orders/checkout", timeout="1m")
    assert "receipt 7: approved" in reader.run("raftq get $ID", id_)


def test_tutorial_cluster_fails_over(reader: Reader, monkeypatch: pytest.MonkeyPatch) -> None:
    free = set(free_ports(100))
    first = next(
        port for port in free if free.issuperset(range(port, port + 30))
    )  # 10 for each node
    ports = [f"--{name}=127.0.0.1:{first + n}" for n, name in enumerate(("http", "text", "peer"))]
    command = [sys.executable, "-um", "raftq_cluster", "dev", "--nodes=3", *ports]
    env = child_environment(LIKE_MACOS)
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True) as dev:
        try:
            said = ""
            while not (leader := re.search(r"kill -9 (\d+)", said)):
                line = dev.stdout.readline()
                assert line, said
                said += line
            monkeypatch.setitem(reader.env, "RAFTQ_URL", re.findall(r"http://\S+,\S+", said)[0])
            with reader.worker("shop"):
                os.kill(int(leader[1]), signal.SIGKILL)
                assert reader.run("python shop.py 100 GBP").endswith("120.0\n")
        finally:
            dev.terminate()
            dev.communicate(timeout=2 * STOP_S)
