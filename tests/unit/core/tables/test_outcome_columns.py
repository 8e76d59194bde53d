"""Several rows of a stored outcome are kept as columns."""

from raftq_cluster.core.outcomes import Modified, Posted
from raftq_cluster.core.tables.stored_outcomes import pack_outcome, unpack_outcome


def test_several_rows_that_are_no_tasks_are_restored() -> None:
    outcome = Modified((), (), posted=(Posted("a", True, "/q"), Posted("b", False, "/q")))

    kind, fields, _ = pack_outcome(outcome)

    assert unpack_outcome(kind, fields) == outcome
