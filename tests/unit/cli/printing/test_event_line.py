"""People read in a line what an event says."""

from raftq.cli.printing.event_line import event_text
from raftq.wire.events import Event
from raftq_cluster.core.tables.indexes.job_links import BLOCKED_FROM_MS

AT_MS = 1_800_000_000_000


def text(due: int) -> str:
    event = Event(cursor="1-1", at=AT_MS, kind="inserted", queue="/q", id="t", due=due)
    return event_text(event, for_people=True)


def test_event_line_shows_blocked_task_without_due_time() -> None:
    assert text(AT_MS + 60_000).endswith("/q  due in 1m00s")
    assert text(BLOCKED_FROM_MS).endswith("/q  blocked by other tasks")
    assert text(0).endswith("/q")


def test_event_line_shows_tokens_beside_claimant() -> None:
    event = Event(cursor="1-1", at=AT_MS, kind="deleted", by="w", token="ops", via="worker")
    assert event_text(event, for_people=True).endswith("by w  token ops via worker")
