"""Run ``raftq import`` from another queue system into an in-memory cluster."""

import json
from typing import Any

import raftq
from raftq.testing import MemoryQueue
from tests.support.client.raftq_command import invoke


def run_import(cluster: MemoryQueue[Any], *arguments: str) -> tuple[list[dict[str, Any]], str]:
    """Run the command, and return the JSON rows from its stdout and the text from its stderr."""

    class Opening:
        def connect(self, _url: str, **_options: object) -> raftq.Client:
            return cluster.client()

    ran = invoke(Opening(), "import", *arguments)
    return [json.loads(line) for line in ran.out.splitlines()], ran.err
