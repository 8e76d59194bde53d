"""The README's examples run as written, except for the ports."""

import json
import re
import shlex
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest
from tests.support import requirements
from tests.support.processes.cluster import ClusterProcess, until
from tests.support.processes.node import REPOSITORY, RUN_S, NodeProcess, child_environment

pytestmark = [pytest.mark.slow]

README: Final = (REPOSITORY / "README.md").read_text("utf-8")
CLAIM_AND_MODIFY, SHOP = re.findall(r"```python\n(.*?)```", README, re.DOTALL)


def test_readme_result_survives_the_leader(tmp_path: Path) -> None:
    with ClusterProcess(tmp_path, 3) as cluster:
        env = child_environment({"RAFTQ_URL": cluster.text_url()})
        command = [sys.executable, "-c", CLAIM_AND_MODIFY]
        first = subprocess.check_output(command, env=env, text=True, timeout=RUN_S)
        assert f"# {first}" in CLAIM_AND_MODIFY
        cluster.kill(cluster.leader())
        second = subprocess.check_output(command, env=env, text=True, timeout=RUN_S)
    assert second == "['small.png', 'small.png']\n"


def test_readme_job_publishes_to_its_subscriber(tmp_path: Path) -> None:
    enqueue, work = map(shlex.split, re.findall(r"^    (\w.*\bshop\b.*)$", README, re.MULTILINE))
    (tmp_path / "shop.py").write_text(SHOP)
    output = tmp_path / "output"
    with NodeProcess(tmp_path / "data") as node, output.open("w") as stdout:
        env = child_environment({"RAFTQ_URL": node.text_url, "PYTHONUNBUFFERED": "1"})
        env["PATH"] = str(Path(sys.executable).parent)
        subprocess.run(enqueue, cwd=tmp_path, env=env, check=True, timeout=RUN_S)
        with subprocess.Popen(work, cwd=tmp_path, env=env, stdout=stdout) as worker:
            try:
                until(lambda: output.read_text().endswith("\n"), "the subscriber prints")
            finally:
                worker.send_signal(signal.SIGINT)
    assert f"prints `{output.read_text().strip()}`" in README


def test_readme_curl_claims_what_the_text_protocol_has_inserted(tmp_path: Path) -> None:
    requirements.program("curl")
    ((request, claim),) = re.findall(r"```sh\necho '(.*)' \| nc .* 7979\n(.*)\n```", README)
    with ClusterProcess(tmp_path, 3) as cluster:
        first, second, _ = cluster.nodes.values()
        host, port = first.facts["text"].split(":")
        with socket.create_connection((host, int(port)), RUN_S) as it, it.makefile() as lines:
            it.sendall(f"{request}\n".encode())
            assert lines.readline() == "1 enqed mail 1\n"
        claim = claim.replace("localhost:7687", second.facts["http"])
        reply = json.loads(subprocess.check_output(shlex.split(claim), timeout=RUN_S))
    assert [task["queue"] for task in reply["tasks"]] == ["mail"]
