"""A node sends a large operation in bounded parts, between which other operations pass."""

from collections import deque

import pytest
from tests.support.state_machine.task_table import TaskTable, modify

from raftq_cluster.backends import uploads
from raftq_cluster.backends.sinks import WatchedSink
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import NotDone


class Node:
    """An uploader over a state machine, whose entries the test applies one by one."""

    def __init__(self):
        self.table, self.pending, self.outcomes = TaskTable(), deque(), {}
        self.uploader = uploads.Uploader(lambda *call: self.pending.append(call))

    def submit(self, *ids, size=30):
        inserts = [op.Insert("/q", id_, value=b"1" * (size if id_.isupper() else 1)) for id_ in ids]
        operations = [modify(inserts=[it]) for it in inserts]
        self.uploader.submit(
            operations, lambda _, them: self.outcomes.update(zip(ids, them, strict=True))
        )

    def run(self):
        while self.pending:
            operations, sink = self.pending.popleft()
            assert all(len(it.data) <= 4 for it in operations if it.kind == op.UPLOAD_PART)
            sink(1, self.table.entry(*operations))
        return "".join(self.table.machine.tasks)


@pytest.fixture
def node(monkeypatch):
    monkeypatch.setattr(uploads, "LARGE_BYTES", 10)
    monkeypatch.setattr(uploads, "PART_BYTES", 4)
    return Node()


def test_submit_keeps_the_order_of_one_call_and_lets_others_pass(node):
    node.submit("a", "B", "c")
    node.submit("d")
    assert node.run() == "adBc"
    assert [it.inserted[0].id for it in node.outcomes.values()] == [*"daBc"]


def test_submit_sends_one_upload_at_a_time_and_bounds_those_that_wait(node, monkeypatch):
    monkeypatch.setattr(uploads, "MAX_WAITING_BYTES", 100)
    for id_ in "ABCDE":
        node.submit(id_)
    assert len(node.pending) == 1
    assert node.run() == "ABCD"
    assert node.outcomes["E"].code == "too_busy"


def test_submit_reports_a_part_of_unknown_outcome_as_not_applied(node):
    node.submit("A")
    node.submit("B")
    _, sink = node.pending.popleft()
    sink(1, [NotDone("outcome_unknown", "the leader has changed")])
    assert node.run() == "B"
    assert node.outcomes["A"].code == "unavailable"


def test_submit_gives_the_room_of_abandoned_uploads_to_others(node, monkeypatch):
    monkeypatch.setattr(uploads, "MAX_WAITING_BYTES", 40)
    outcomes, is_gone = [], False
    sink = WatchedSink(lambda _, them: outcomes.extend(them), lambda: is_gone)
    for id_ in "AB":
        node.uploader.submit([modify(inserts=[op.Insert("/q", id_, value=b"1" * 30)])], sink)
    is_gone = True
    node.submit("C")
    assert node.run() == "C"
    assert [it.code for it in outcomes] == ["unavailable"] * 2
