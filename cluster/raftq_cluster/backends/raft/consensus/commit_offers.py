"""Spare a follower's requests one round trip, if the leader and that follower are a majority of the voters.

The leader *offers* the entries on its disk, and the follower commits those that are on its own disk too. So a
follower's commit index can be above the leader's. ``backends/raft/DESIGN.md`` shows why that is safe.
"""

from raftq_cluster.backends.raft.consensus.config_log import ConfigLog
from raftq_cluster.backends.raft.consensus.configuration import majority_of
from raftq_cluster.backends.raft.consensus.wrapper import RaftWrapper
from raftq_cluster.backends.raft.messages import CommitOffer


class CommitOffers:
    """The offers that this node has made as a leader, or has received as a follower."""

    def __init__(self, me: str, log: ConfigLog, raft: RaftWrapper) -> None:
        self._me = me
        self._log = log
        self._raft = raft
        self._partners: list[str] = []  # the voters that are a majority together with this node
        self._made = self._received = CommitOffer(0, 0)  # the highest of each

    def set_voters(self, voters: list[str]) -> None:
        is_pair_enough = majority_of(len(voters)) == 2 and self._me in voters
        self._partners = [id_ for id_ in voters if id_ != self._me] if is_pair_enough else []

    # --- at the leader ------------------------------------------------------------------------

    def partners(self) -> list[str]:
        """Return the followers with which this leader may skip a round trip."""
        raft = self._raft
        is_settled = raft.is_leader and raft.commit_index >= self._log.config_index
        return self._partners if is_settled else []

    def make(self) -> CommitOffer:
        """Return an offer of the whole durable log. From now on, the read index covers it."""
        self._made = CommitOffer(self._raft.term, self._log.durable_index)
        return self._made

    @property
    def read_index(self) -> int:
        """The highest index that this leader or a follower may have committed in this term."""
        offered = self._made.index if self._made.term == self._raft.term else 0
        return max(self._raft.commit_index, offered)

    # --- at a follower ------------------------------------------------------------------------

    def on_offer(self, _leader: str, offer: CommitOffer) -> None:
        if (offer.term, offer.index) > (self._received.term, self._received.index):
            self._received = offer

    def take(self, term: int, verified: int) -> None:
        """Commit what the leader would commit if it had this node's acknowledgement (Raft paper, 5.4.2).

        This node's log is known to match that of the leader of ``term`` up to the index ``verified``.
        """
        raft, log, offer = self._raft, self._log, self._received
        if offer.index <= raft.commit_index:
            return
        index = min(offer.index, verified, log.durable_index)
        is_current = offer.term == term == raft.term and log.vote_is_durable
        if is_current and index > raft.commit_index and log.memory.term_at(index) == term:
            raft.raise_commit(index)
