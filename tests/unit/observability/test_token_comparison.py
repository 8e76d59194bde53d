"""The warning about nodes whose tokens differ."""

from raftq_cluster.backends.status import MemberStatus
from raftq_cluster.observability.token_comparison import TOLERATED_S, TokenComparison


class Cluster:
    """The members as one node sees them, on a manual clock."""

    def __init__(self, *digests: str) -> None:
        self.now_s = 0.0
        self.members = [
            MemberStatus(f"n{number}", "follower", "", "", "", 0, 0, 0, "", tokens_digest=digest)
            for number, digest in enumerate(digests, 1)
        ]
        self._comparison = TokenComparison(lambda: self.members, lambda: self.now_s)

    def change(self, number: int, **fields) -> None:
        self.members[number - 1] = self.members[number - 1]._replace(**fields)

    def warnings_after(self, seconds: float) -> list[str]:
        list(self._comparison.warnings())  # the node asks once a second
        self.now_s += seconds
        return list(self._comparison.warnings())


def test_token_comparison_names_the_nodes_after_five_minutes():
    cluster = Cluster("old", "new", "new", "other")
    assert cluster.warnings_after(299) == []
    assert cluster.warnings_after(1) == [
        (
            "the tokens of n1, n4 have differed from those of n2, n3 for five minutes or more:"
            " copy the current tokens file to every node"
        )
    ]


def test_token_comparison_says_the_same_in_any_order_of_members():
    one, other = Cluster("old", "new"), Cluster("old", "new")
    other.members.reverse()
    assert one.warnings_after(TOLERATED_S) == other.warnings_after(TOLERATED_S) != []


def test_token_comparison_starts_again_once_the_tokens_were_equal():
    cluster = Cluster("old", "new")
    assert cluster.warnings_after(TOLERATED_S)
    cluster.change(1, tokens_digest="new")
    assert cluster.warnings_after(0) == []
    cluster.change(2, tokens_digest="newer")
    assert cluster.warnings_after(TOLERATED_S - 1) == []


def test_token_comparison_ignores_nodes_that_are_down_or_starting():
    cluster = Cluster("new", "old", "")
    cluster.change(2, role="lost")
    assert cluster.warnings_after(TOLERATED_S) == []
    cluster.change(2, is_relayed=True)  # it runs, and only this node cannot reach it
    assert cluster.warnings_after(TOLERATED_S)
