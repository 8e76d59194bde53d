"""Today's code opens the PostgreSQL dump of each release. ``scripts/generate stored`` records them."""

from pathlib import Path

import psycopg
import pytest
from tests.support.processes.node import run_raftqd
from tests.support.stored_data.checks import Expected, check_upgrade
from tests.support.stored_data.recordings import (
    DUMP,
    OPEN_MS,
    STORED,
    VERSIONS,
    clock_at,
    database,
    node_in,
    unpacked,
)

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("version", VERSIONS)
def test_dump_of_release_opens_whole_and_works(version: str, tmp_path: Path) -> None:
    with database(unpacked(STORED / version / DUMP).decode()) as dsn:
        result = run_raftqd("pg", "upgrade", "--postgres-dsn", dsn, cwd=tmp_path)
        assert result.returncode == 0, result.stderr
        with node_in(tmp_path, clock_at(OPEN_MS), dsn) as node:
            check_upgrade(node, Expected.read(STORED / version / "postgres.json"))


def test_upgrade_of_schema_2_refuses_owed(tmp_path: Path) -> None:
    publish = "SELECT raftq.insert('/shop/raftq-topics/paid', '{}', job_header => %s)"
    with database(unpacked(STORED / "0.2.0" / DUMP).decode()) as dsn:
        assert run_raftqd("pg", "upgrade", "--postgres-dsn", dsn, cwd=tmp_path).returncode == 0
        with psycopg.connect(dsn) as connection:
            connection.execute(publish, ['{"meta": {}}'])
            with pytest.raises(psycopg.errors.InsufficientPrivilege, match="owed"):
                connection.execute(publish, ['{"owed": []}'])
