"""Decide when this node campaigns, and whose votes count.

This module adds three rules that PySyncObj lacks. A pre-vote keeps a returning node from deposing a healthy leader. A
node refuses to vote while its leader is alive. Each voter's vote counts only once.

An election goes back and forth between PySyncObj and this module:

1. The wrapper's election timer expires, and it calls ``may_elect``. That requests pre-votes, and returns False.
2. When a majority has granted them, ``on_pre_vote`` expires the timer again. This time ``may_elect`` returns True.
3. The wrapper raises its term and calls ``ask_vote`` for each voter. ``on_vote`` passes the votes to the wrapper.

An election that the leader has asked for, to transfer leadership, is forced: it needs no pre-votes. Votes and
vote requests are sent only when this node's own term and vote are on disk.

An election takes two sequential syncs: the candidate's vote, then the voters'. On slow disks that is longer than the
election timeout, and each new election would cancel the previous one. So after voting, a node waits before it campaigns
or grants pre-votes again. It first waits until its own term and vote are on disk. It then waits ``VOTE_WAIT_FACTOR``
times as long as that took, because the other voters' disks may be as slow. This only delays elections, so it cannot
affect safety.

On a slow link, nodes often request pre-votes at the same time, and would then split the votes. So a node that grants a
pre-vote to a rival with a newer log or a lower id gives up its own attempt. It does so only once in a term, because the
rival may be unable to win. All waits for replies grow with the round-trip time.

Source: Raft, 5.2 and 6; thesis 9.6 (pre-vote) and 3.10 (leadership transfer).
"""

from collections.abc import Callable, Iterable
from operator import itemgetter
from typing import Final

from raftq_cluster.backends.raft.consensus.configuration import majority_of
from raftq_cluster.backends.raft.consensus.wrapper import RaftWrapper
from raftq_cluster.backends.raft.consensus.wrapper_api import CANDIDATE, LEADER, Log
from raftq_cluster.backends.raft.messages import (
    Message,
    PreVoteReply,
    PreVoteRequest,
    VoteReply,
    VoteRequest,
)

# After losing the connection to the leader, a follower waits a random time in this range before it requests pre-votes.
# The range is wide enough that two followers seldom ask at once.
MIN_LEADER_LOSS_DELAY_S: Final = 0.02
MAX_LEADER_LOSS_DELAY_S: Final = 0.12
# A failed pre-vote is retried after a random time in this range. That can be much shorter than an election timeout,
# because a pre-vote changes no state. By then the other voters may also have noticed that the leader is gone.
MIN_PRE_VOTE_RETRY_S: Final = 0.1
MAX_PRE_VOTE_RETRY_S: Final = 0.25
# A node measures how long its own vote took to reach the disk, and waits this many times as long for the other votes.
# The margin allows for a voter that must finish another sync first.
VOTE_WAIT_FACTOR: Final = 3
# The longest wait for votes, so that a disk that has stalled for minutes does not delay the next election by minutes.
MAX_VOTE_WAIT_S: Final = 15.0


class Elections:
    """Runs the elections of the node with the id ``me``. ``send(peer, message)`` sends a message to another node.

    ``may_lead`` returns False if this node's clock is wrong. The node then campaigns only if the leader transfers the
    leadership to it.
    """

    def __init__(
        self,
        me: str,
        log: Log,
        send: Callable[[str, Message], bool],
        monotonic: Callable[[], float],
        random: Callable[[], float],
        may_lead: Callable[[], bool],
    ) -> None:
        self._me = me
        self._log = log
        self._send = send
        self._monotonic = monotonic
        self._random = random
        self._may_lead = may_lead
        self._voters: frozenset[str] = frozenset()
        self._pre_vote_term = 0  # the term for which pre-votes were requested
        self._pre_votes: set[str] = set()
        # The last term in which this node postponed its own campaign in favour of another candidate.
        self._yielded_term = 0
        self._vote_term = 0  # the term in which this node last campaigned
        self._votes: set[str] = set()
        # The term in which the leader asked this node to take over. It is 0 if there is no such request.
        self._transfer_term = 0
        # The term of the election that this node started for a leadership transfer; otherwise 0.
        self._forced_term = 0
        self._voted_s = 0.0  # when this node last voted, for itself or for another node
        # The term of this node's last vote, and the time until which the node waits for that election's result.
        self._vote_wait = (0, 0.0)
        # Messages that wait until the vote is on disk: (peer, message, term in which the message is valid).
        self.unsent: list[tuple[str, Message, int]] = []
        self.count = 0  # how many elections this node has started

    def set_voters(self, voters: Iterable[str]) -> None:
        """Set the voters of the current member list."""
        self._voters = frozenset(voters)

    def allow_transfer(self, term: int) -> None:
        """Record that the leader of ``term`` is transferring leadership to this node."""
        self._transfer_term = term

    # --- candidate ------------------------------------------------------------------------------

    def may_elect(self, raft: RaftWrapper) -> bool:
        """Return whether the Raft wrapper should start an election now.

        Before returning False, restart the election timer. If this node could campaign but lacks a majority of
        pre-votes, also request pre-votes.
        """
        if self._me not in self._voters:
            raft.set_election_timer()
            return False
        is_forced = self._transfer_term > 0 and self._transfer_term == raft.term
        if not is_forced and (self._awaits_votes(raft) or not self._may_lead()):
            raft.set_election_timer()
            return False
        if is_forced or len(self._voters) == 1 or self._has_pre_votes(raft.term + 1):
            self._begin_election(raft.term + 1, is_forced=is_forced)
            return True
        self._retry_after(raft, round_trips=1)
        self._request_pre_votes(raft)
        return False

    def _retry_after(self, raft: RaftWrapper, *, round_trips: int) -> None:
        delay_s = self._random_between(MIN_PRE_VOTE_RETRY_S, MAX_PRE_VOTE_RETRY_S)
        raft.set_election_timer(delay_s + round_trips * raft.round_trip_s)

    def _awaits_votes(self, raft: RaftWrapper) -> bool:
        """Return whether the election of the current term may still be waiting for a disk or for the network."""
        if not self._log.vote_is_durable:
            return True
        if raft.leader:  # the election is decided
            return False
        term, until_s = self._vote_wait
        # ``send_queued`` sets the deadline ``until_s`` when it sends this node's vote or vote requests. If they are
        # still in ``unsent``, there is no deadline yet, but the election is in progress.
        return bool(self.unsent) or (term == raft.term and self._monotonic() < until_s)

    def _begin_election(self, term: int, *, is_forced: bool) -> None:
        self.count += 1
        self._voted_s = self._monotonic()
        self._vote_term = term
        self._votes = {self._me}
        self._transfer_term = 0
        self._forced_term = term if is_forced else 0

    def _has_pre_votes(self, term: int) -> bool:
        granted = self._pre_votes & self._voters
        return self._pre_vote_term == term and len(granted) >= majority_of(len(self._voters))

    def _request_pre_votes(self, raft: RaftWrapper) -> None:
        self._pre_vote_term = raft.term + 1
        self._pre_votes = {self._me}
        request = PreVoteRequest(
            self._pre_vote_term, self._log.memory.last_index, self._log.memory.last_term
        )
        for voter in sorted(self._voters - {self._me}):
            self._send(voter, request)

    def on_pre_vote(
        self, voter: str, reply: PreVoteReply, raft: RaftWrapper, *, is_leader_alive: bool
    ) -> None:
        """Count a pre-vote. ``is_leader_alive`` is whether this node believes that a leader is alive."""
        if reply.term > raft.term:
            # Adopt the higher term only if no leader is alive. Otherwise a late reply would make this node reject a
            # working leader.
            if not is_leader_alive:
                raft.step_down(reply.term)
            return
        if not reply.is_granted or raft.role == LEADER or is_leader_alive:
            return
        if reply.asked_term == self._pre_vote_term == raft.term + 1:
            self._pre_votes.add(voter)
            if self._has_pre_votes(self._pre_vote_term):
                raft.elect_now()

    def ask_vote(self, voter: str, term: int) -> None:
        """Queue a vote request, to be sent when this node's own vote is on disk."""
        is_forced = self._forced_term == term
        request = VoteRequest(
            term, self._log.memory.last_index, self._log.memory.last_term, is_forced
        )
        self.unsent.append((voter, request, term))

    def on_vote(self, voter: str, vote: VoteReply, raft: RaftWrapper) -> None:
        """Count a vote, once for each voter."""
        is_current_election = raft.role == CANDIDATE and vote.term == raft.term == self._vote_term
        if is_current_election and voter in self._voters and voter not in self._votes:
            self._votes.add(voter)
            raft.receive_vote(voter, vote.term)

    # --- voter ----------------------------------------------------------------------------------

    def on_pre_vote_request(
        self, candidate: str, request: PreVoteRequest, raft: RaftWrapper, *, is_leader_alive: bool
    ) -> None:
        """Reply whether this node would vote for the candidate. This changes neither the term nor the vote."""
        candidate_log_end = (request.last_term, request.last_index)
        local_log_end = (self._log.memory.last_term, self._log.memory.last_index)
        is_granted = (
            request.term > raft.term
            and candidate_log_end >= local_log_end
            and not is_leader_alive
            and not self._awaits_votes(raft)
        )
        self._send(candidate, PreVoteReply(request.term, raft.term, is_granted))
        is_outranked = candidate_log_end > local_log_end or candidate < self._me
        is_competing = self._pre_vote_term == request.term
        if is_granted and self._yielded_term < request.term and (is_outranked or not is_competing):
            self._yielded_term = request.term
            self._pre_vote_term = 0
            self._retry_after(raft, round_trips=2)
        if candidate_log_end < local_log_end and not is_leader_alive:
            # This node's log is newer than the candidate's, so this node should campaign soon itself.
            self._schedule_early_election(raft)

    def _schedule_early_election(self, raft: RaftWrapper, after_s: float = 0.0) -> None:
        """Make the election timer expire after ``after_s`` plus a short random delay.

        Does nothing if the timer is due that soon anyway.
        """
        if raft.due_in_s() > MAX_LEADER_LOSS_DELAY_S + after_s:
            raft.set_election_timer(self.leader_loss_delay_s() + after_s)

    def on_vote_request(
        self, candidate: str, request: VoteRequest, raft: RaftWrapper, *, is_leader_alive: bool
    ) -> None:
        """Pass a vote request to the wrapper.

        While a leader is alive, the request is ignored unless it is part of a leadership transfer.
        """
        if is_leader_alive and not request.is_forced:
            return
        if raft.role == CANDIDATE and request.term == raft.term:
            # Two candidates in one term may split the vote, so schedule an early retry. This node cannot tell whether
            # the vote really is split, because voters do not send refusals.
            self._schedule_early_election(raft, after_s=2 * raft.round_trip_s)
        raft.receive_vote_request(candidate, request.term, request.last_index, request.last_term)

    def grant(self, candidate: str, term: int) -> None:
        """Queue a reply that grants a candidate this node's vote. The reply is sent once the vote is on disk."""
        self._voted_s = self._monotonic()
        self.unsent.append((candidate, VoteReply(term), term))

    def send_queued(self, raft: RaftWrapper) -> None:
        """Send the queued messages if the term and vote are on disk. Messages of other terms are dropped."""
        if not self._log.vote_is_durable:
            return
        unsent, self.unsent = self.unsent, []
        now_s = self._monotonic()
        wait_s = min(VOTE_WAIT_FACTOR * (now_s - self._voted_s), MAX_VOTE_WAIT_S)
        # PySyncObj queues the messages in the arbitrary order of a set. Sort them to keep runs repeatable.
        for peer, message, valid_term in sorted(unsent, key=itemgetter(0)):
            if valid_term == raft.term:
                self._send(peer, message)
                self._vote_wait = (raft.term, now_s + wait_s + 2 * raft.round_trip_s)

    def leader_loss_delay_s(self) -> float:
        """Return a random delay between losing the connection to the leader and requesting pre-votes."""
        return self._random_between(MIN_LEADER_LOSS_DELAY_S, MAX_LEADER_LOSS_DELAY_S)

    def _random_between(self, low_s: float, high_s: float) -> float:
        return low_s + (high_s - low_s) * self._random()
