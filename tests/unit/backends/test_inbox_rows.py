"""Turning the rows that applications have inserted by SQL into segments of the log."""

from collections.abc import Sequence

from raftq_cluster.backends.api import InboxTask
from raftq_cluster.backends.postgres.inbox import Cursor, decode_tasks, prepare
from raftq_cluster.core.operations import Insert, InsertCommitted
from raftq_cluster.core.rules import NEWEST

INSERTS = {
    "good": Insert("/q", "good"),
    "undecodable": Insert("/q", "a", priority=True),
    "unencodable": Insert("/q", "\ud800"),
    "bad optional field": Insert("/q", "b", optional=(-1,)),
}


class FaultyValidator:
    """Accepts every row, and returns the insert that its ``fields`` name."""

    max_value_bytes = max_stored_bytes = 2**20

    def validate(self, task: InboxTask, _log_format: int) -> Insert:
        return INSERTS[task.fields]

    def fit_quotas(self, inserts: Sequence[Insert]) -> list[bool]:
        return [True] * len(inserts)


def test_prepare_rejects_only_rows_that_the_log_cannot_hold():
    rows = [(key, True, False, True, name, b"") for key, name in enumerate(INSERTS)]
    batch = prepare(FaultyValidator(), rows, Cursor(), set(), NEWEST)
    good, *others = batch.segments
    assert decode_tasks(good) == [InsertCommitted([INSERTS["good"]])]
    assert (batch.keys, others, batch.reasons[0]) == ([0, 1, 2, 3], [None] * 3, None)
    assert all("cannot be stored" in reason for reason in batch.reasons[1:])
