"""The history that a failed run leaves behind."""

import json

from tests.chaos import records
from tests.checkers.history import Call, History

from raftq_cluster.core.operations import Delete, Modify


def test_write_lists_the_deletes_of_a_modify(tmp_path):
    modify = Modify(None, "c", deletes=[Delete("task-7", 2)])
    records.write(History([Call("c", "modify", 0, operation=modify)]), tmp_path / "history")
    assert "task-7" in str(json.loads((tmp_path / "history").read_text())["deletes"])
