"""The README's shell example runs as written, except for the ports."""

import re
import subprocess
from pathlib import Path

import pytest
from tests.support import requirements
from tests.support.processes.cluster import ClusterProcess
from tests.support.processes.node import REPOSITORY, RUN_S

from raftq import Client


@pytest.mark.slow
def test_readme_curl_example_completes_a_task_through_three_nodes(tmp_path: Path) -> None:
    requirements.program("curl")
    readme = (REPOSITORY / "README.md").read_text("utf-8")
    (script,) = re.findall(r"```sh\n(.*?)```", readme, re.DOTALL)
    with ClusterProcess(tmp_path, 3) as cluster:
        for port, node in zip((7677, 7687, 7697), cluster.nodes.values(), strict=True):
            assert f"localhost:{port}" in script
            script = script.replace(f"localhost:{port}", node.facts["http"])
        subprocess.run(["bash", "-ec", script], cwd=tmp_path, check=True, timeout=RUN_S)
        with Client(cluster.text_url()) as client:
            assert client.tasks("/mail/out") == []
            assert [task.value for task in client.tasks("/mail/sent")] == ["ada"]
