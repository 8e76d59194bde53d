"""The ready line of a node on PostgreSQL."""

from pathlib import Path

from tests.support.postgres.server import fresh_flags, shared_server
from tests.support.processes.node import NodeProcess


def test_ready_line_names_no_leader_on_postgres(tmp_path: Path) -> None:
    with fresh_flags(shared_server()) as flags, NodeProcess(tmp_path, *flags) as node:
        assert node.facts["role"] == "running"
