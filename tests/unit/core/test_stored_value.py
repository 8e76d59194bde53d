"""References to values on disk, as the state machine sees them."""

import pytest

from raftq_cluster.codec.checks import check_snapshot
from raftq_cluster.codec.errors import CodecError
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.snapshots.snapshot import READY
from raftq_cluster.core.stored_value import Stored, UnloadedValueError, ValueLocation

ROW = TaskRow("a", 0, "/q", 0, b"abc", 0, "", 0, 0, 0, "", 0, 0, 0)


@pytest.mark.parametrize("fields", [(1, 2, 3, 4), (2**32 - 1,) * 4, (7, 0, 0, 0)])
def test_stored_keeps_its_location(fields: tuple[int, int, int, int]) -> None:
    stored = Stored.at(*fields)
    assert (stored.location(), len(stored)) == (ValueLocation(*fields), fields[3])


def test_row_data_raises_for_value_on_disk() -> None:
    assert ROW.data == b"abc"
    with pytest.raises(UnloadedValueError, match="task 'a'"):
        _ = ROW._replace(value=Stored.at(1, 0, 0, 3)).data


def test_check_snapshot_rejects_reference() -> None:
    check_snapshot([(READY, 1, ROW.stored())])
    with pytest.raises(CodecError):
        check_snapshot([(READY, 1, ROW._replace(value=Stored.at(1, 0, 0, 3)).stored())])
