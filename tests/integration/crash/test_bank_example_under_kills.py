"""The bank of ``docs/examples`` while its workers and its node are killed: each transfer happens once."""

import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any, Final

import pytest
from tests.support.processes.cluster import until
from tests.support.processes.node import REPOSITORY, NodeProcess, child_environment

import raftq
from free_ports import free_address

pytestmark = [pytest.mark.slow]

PROGRAM: Final = (REPOSITORY / "docs/examples/bank.py").read_text("utf-8")
NAMES: Final = [f"customer{number}" for number in range(20)]
TRANSFERS: Final = 400


@contextmanager
def working(folder: Path, url: str) -> Iterator[None]:
    """Run a worker, and kill it at the end."""
    command = [sys.executable, "-m", "raftq.cli", "work", "bank", "--url", url, "--concurrency", "4",
               "--lease", "1s"]  # fmt: skip
    with (folder / "log").open("ab") as log:
        worker = subprocess.Popen(command, cwd=folder, env=child_environment(), stderr=log)
    try:
        yield
    finally:
        worker.kill()
        worker.wait()


def waiting(client: raftq.Client) -> int:
    """Count the transfers that are not done."""
    return sum(queue.tasks for queue in client.queues(exact="/bank/transfer"))


def test_bank_example_transfers_once_despite_kills(tmp_path: Path) -> None:
    (tmp_path / "bank.py").write_text(PROGRAM)
    bank: dict[str, Any] = {"__name__": "bank"}
    exec(PROGRAM, bank)
    address = free_address()
    url = f"raftq://{address}"
    expected = Counter(dict.fromkeys(NAMES, 1_000_000))
    with NodeProcess(tmp_path / "data", "--text", address) as node, raftq.Client(url) as client:
        bank["app"].client = client
        for name in NAMES:
            bank["open_account"](name, expected[name])
        chance = Random(1)
        with bank["app"].batch():
            for _ in range(TRANSFERS):
                payer, payee = chance.sample(NAMES, 2)
                cents = chance.randrange(1, 100)
                bank["transfer"].enqueue(payer, payee, cents)
                expected.update({payer: -cents, payee: cents})
        for left in (300, 200, 100, 0):
            with working(tmp_path, url):
                until(lambda left=left: waiting(client) <= left, f"{left} transfers are left")
            node.kill()
            node.start()
        assert bank["balances"]() == expected
