"""``docs/examples/word_count.py`` runs as a program, with its consumer processes."""

import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.processes.node import REPOSITORY, RUN_S, NodeProcess, child_environment

from raftq import Client


@pytest.mark.slow
def test_word_count_is_exact_despite_a_poison_file(tmp_path: Path) -> None:
    files = {f"{number}.txt": b"to be to " * number for number in range(1, 31)}
    files["photo.png"] = b"\x89PNG"
    for name, data in files.items():
        (tmp_path / name).write_bytes(data)
    with NodeProcess(tmp_path / "data") as node, Client(node.http_url) as client:
        ran = subprocess.run(
            [sys.executable, REPOSITORY / "docs/examples/word_count.py", *files],
            cwd=tmp_path, env=child_environment({"RAFTQ_URL": node.http_url}),
            capture_output=True, text=True, timeout=RUN_S, check=False,
        )  # fmt: skip
        assert ran.stdout == "930 to\n465 be\nskipped: photo.png\n", ran.stderr
        assert ran.stderr.count("UnicodeDecodeError") == 2
        assert sum(queue.tasks for queue in client.queues()) == 0
