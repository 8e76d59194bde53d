"""Today's code opens the data directory and the export of each release. ``scripts/generate stored`` records them."""

from collections.abc import Iterable, Sequence
from pathlib import Path

import pytest
from tests.support.processes.node import run_raftq
from tests.support.stored_data import recordings
from tests.support.stored_data.checks import Expected, check_upgrade
from tests.support.stored_data.contents import TOKEN
from tests.support.stored_data.recordings import (
    OPEN_MS,
    STORED,
    VERSIONS,
    clock_at,
    node_in,
    unpacked,
)

from raftq.wire.export_file import ExportHeader, Part, Reader
from raftq_cluster.codec.formats import FORMATS
from raftq_cluster.core.field_types import OptionalFields
from raftq_cluster.core.outcomes import OPTIONAL_POSITION, TaskRow
from raftq_cluster.core.rules import NEWEST
from raftq_cluster.core.snapshots import snapshot
from raftq_cluster.core.snapshots.export import EXPORTED
from raftq_cluster.core.tables.settings import SettingsRow

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("version", VERSIONS)
def test_data_directory_of_release_opens_whole_and_works(version: str, tmp_path: Path) -> None:
    recordings.unpack_directory(STORED / version, tmp_path)
    with node_in(tmp_path, clock_at(OPEN_MS)) as node:
        check_upgrade(node, Expected.read(STORED / version / "raft.json"))


@pytest.mark.parametrize("version", VERSIONS)
def test_export_of_release_imports_whole_and_works(version: str, tmp_path: Path) -> None:
    (tmp_path / "export").write_bytes(unpacked(STORED / version / recordings.EXPORT))
    with node_in(tmp_path, clock_at(OPEN_MS)) as node:
        result = run_raftq(
            "--url", node.http_url, "import", "export", cwd=tmp_path, env={"RAFTQ_TOKEN": TOKEN}
        )
        assert result.returncode == 0, result.stderr
        check_upgrade(
            node, Expected.read(STORED / version / "raft.json"), omit=("history", "cluster")
        )


def _unset(fields: Sequence[str], rows: Iterable[Sequence[object]]) -> set[str]:
    return set(fields) - {name for row in rows for name, it in zip(fields, row, strict=False) if it}


def test_newest_export_has_every_kind_of_record_and_every_field() -> None:
    """If this fails, store the missing thing in ``tests/support/stored_data/fill.py``, and record again."""
    header, *frames = Reader().feed(unpacked(STORED / VERSIONS[-1] / recordings.EXPORT))
    assert isinstance(header, ExportHeader)
    assert header.log_format == NEWEST
    decode = FORMATS[NEWEST].decode_chunk
    records = [it for frame in frames if isinstance(frame, Part) for it in decode(frame.payload)]
    assert set(EXPORTED) - {it[0] for it in records} == {snapshot.PREFIX}  # only shards have it
    settings = [it[1:] for it in records if it[0] == snapshot.SETTING]
    assert _unset(SettingsRow._fields, settings) == set()
    tasks = [it[-1] for it in records if it[0] in snapshot.TASK_KINDS]
    assert _unset(TaskRow.__struct_fields__, tasks) == set()
    optional = [task[OPTIONAL_POSITION] for task in tasks if len(task) > OPTIONAL_POSITION]
    assert _unset(OptionalFields._fields, optional) == {"duplicate"}  # only replies have it
