"""A program on gevent's greenlets, such as a web app of ``gunicorn -k gevent``, can use the blocking client."""

import subprocess
import sys
from pathlib import Path

from tests.support.processes.node import NodeProcess, child_environment

PROGRAM = """
from gevent import monkey
monkey.patch_all()
import sys, gevent, raftq

with raftq.Client(sys.argv[1]) as client:
    client.put("/greenlets")
    claiming = gevent.spawn(client.claim, "/later", wait="1m")
    gevent.joinall([gevent.spawn(client.put, "/greenlets", n) for n in range(9)], raise_error=True)
    with raftq.Client(sys.argv[1]) as other:
        other.put("/later")
    print(len(claiming.get()), len(client.tasks("/greenlets")))
print(len(raftq.Client(sys.argv[1]).tasks("/greenlets")))
"""


def test_client_does_not_block_other_greenlets(tmp_path: Path) -> None:
    with NodeProcess(tmp_path / "node", "--backend", "memory") as node:
        command = [sys.executable, "-c", PROGRAM, node.text_url]
        ran = subprocess.run(
            command, capture_output=True, text=True, timeout=60, env=child_environment(), check=True
        )
    assert ran.stdout == "1 10\n10\n"
