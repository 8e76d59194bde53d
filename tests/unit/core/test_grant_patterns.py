"""What a pattern in a grant reaches."""

import pytest

from raftq_cluster.core.permissions import ADMIN, READ, allows, covers, overlaps

MINE = (("/a/*", READ), ("/b", READ | ADMIN))


@pytest.mark.parametrize(
    ("queue", "may"), [("/a/x", True), ("/a/", True), ("/a", False), ("/b", True), ("/b/x", False)]
)
def test_allows_matches_queue_against_grant_pattern(queue: str, may: bool) -> None:
    assert allows(MINE, READ, queue) is may


def test_allows_denies_permission_not_granted() -> None:
    assert not allows(MINE, ADMIN, "/a/x")


@pytest.mark.parametrize(
    ("pattern", "is_covered"),
    [("/a/*", True), ("/a/x*", True), ("/a/x", True), ("/a*", False), ("*", False),
     ("/b", True), ("/b*", False), ("/a", False)],
)  # fmt: skip
def test_covers_requires_grant_to_include_whole_pattern(pattern: str, is_covered: bool) -> None:
    assert covers(MINE, READ, pattern) is is_covered


@pytest.mark.parametrize(
    ("pattern", "is_touched"),
    [("*", True), ("/a*", True), ("/a/x*", True), ("/b*", True), ("/b", True), ("/a", False),
     ("/c*", False), ("/b/*", False)],
)  # fmt: skip
def test_overlaps_requires_one_queue_matching_both_patterns(pattern: str, is_touched: bool) -> None:
    assert overlaps(MINE, READ, pattern) is is_touched
