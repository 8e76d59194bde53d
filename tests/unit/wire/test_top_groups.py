"""Which groups a listing shows."""

from raftq.wire.groups import Group, top_groups


def test_top_groups_puts_retries_first_and_keeps_largest_backlog() -> None:
    groups = [
        Group(queue="/a", name=name, ready=ready, running=0, retrying=count, oldest_ready_at=None)
        for name, ready, count in (("large", 90, 0), ("flaky", 5, 1), ("dead", 0, 7))
    ]
    assert [group.name for group in top_groups(groups, 2)] == ["dead", "large"]
