"""The README's shell examples run as written, except for the ports, and also a second time."""

import json
import re
import socket
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest
from tests.support import requirements
from tests.support.processes.cluster import ClusterProcess
from tests.support.processes.node import REPOSITORY, RUN_S, NodeProcess, child_environment

from raftq import Client


@pytest.mark.slow
def test_readme_job_and_workflow_print_their_results(tmp_path: Path) -> None:
    readme = (REPOSITORY / "README.md").read_text("utf-8")
    program, _, rest = readme.partition("```python\n")[2].partition("```")
    commands, output, *_ = map(dedent, re.findall(r"(?:^    .*\n)+", rest, re.MULTILINE))
    (tmp_path / "shop.py").write_text(program)
    (tmp_path / ".venv").symlink_to(sys.prefix)
    with NodeProcess(tmp_path / "data") as node:
        env = child_environment({"RAFTQ_URL": node.text_url})
        script = f"{commands}wait\n" * 2
        printed = subprocess.check_output(
            ["bash", "-c", script], cwd=tmp_path, env=env, text=True, timeout=RUN_S
        )
    assert printed == output * 2


@pytest.mark.slow
def test_readme_curl_and_text_examples_work_through_three_nodes(tmp_path: Path) -> None:
    requirements.program("curl")
    readme = (REPOSITORY / "README.md").read_text("utf-8")
    (script,) = re.findall(r"```sh\n(.*?)```", readme, re.DOTALL)
    with ClusterProcess(tmp_path, 3) as cluster:
        for port, node in zip((7677, 7687, 7697), cluster.nodes.values(), strict=True):
            assert f"localhost:{port}" in script
            script = script.replace(f"localhost:{port}", node.facts["http"])
        for run in (1, 2):
            printed = subprocess.check_output(["bash", "-ec", script], cwd=tmp_path, timeout=RUN_S)
            replies = [json.loads(line) for line in printed.splitlines()]
            assert [reply for reply in replies if "code" in reply] == []
            assert [task["value"] for task in replies[-1]["tasks"]] == [{"file": "small.png"}] * run
            with Client(cluster.text_url()) as client:
                assert client.tasks("/photos/resize") == []
            check_text_exchange(readme.replace(" ID", f" {run}"), cluster)


def check_text_exchange(readme: str, cluster: ClusterProcess) -> None:
    exchange = re.findall(r"^    (.*?) +→ +(.*)$", readme, re.MULTILINE)
    for (request, response), node in zip(exchange, cluster.nodes.values(), strict=True):
        host, port = node.facts["text"].split(":")
        with socket.create_connection((host, int(port)), RUN_S) as it, it.makefile() as lines:
            it.sendall(f"{request}\n".encode())
            assert lines.readline() == f"{response}\n"
