"""Run Raft between this node and its peers.

PySyncObj runs only elections and timers, behind the class ``RaftWrapper``.
``Consensus`` adds the rest of Raft, and the safety checks that the library lacks, which decision 1 in
``cluster/decisions`` lists. Each message from a peer is checked before the wrapper gets it.
In each iteration of its loop, the engine calls ``tick`` and then ``send_round``.

Outgoing messages are sent at different times:

- Log entries, and the heartbeats that confirm reads, are sent at once.
- Acknowledgements and votes are sent only when the entries or the vote are on disk.

A follower's reply repeats two numbers from the leader's message: ``epoch`` (see ``replication``) and ``round`` (see
``read_index``).
"""

from collections.abc import Callable
from typing import Any, Final

from raftq_cluster.backends.raft.consensus.commit_offers import CommitOffers
from raftq_cluster.backends.raft.consensus.config_log import ConfigLog
from raftq_cluster.backends.raft.consensus.configuration import Configuration, find, majority_of
from raftq_cluster.backends.raft.consensus.elections import Elections
from raftq_cluster.backends.raft.consensus.environment import Environment
from raftq_cluster.backends.raft.consensus.log_matching import check_append
from raftq_cluster.backends.raft.consensus.read_index import ReadIndex
from raftq_cluster.backends.raft.consensus.replication import Replication, SnapshotTransfer
from raftq_cluster.backends.raft.consensus.wrapper import RaftWrapper
from raftq_cluster.backends.raft.consensus.wrapper_api import CANDIDATE
from raftq_cluster.backends.raft.log_entries import format_command
from raftq_cluster.backends.raft.messages import (
    AppendAck,
    AppendEntries,
    AppendReject,
    CommitOffer,
    HeartbeatAck,
    HigherTerm,
    Message,
    PreVoteReply,
    PreVoteRequest,
    ReadIndexInTerm,
    ReadIndexReply,
    ReadIndexRequest,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from raftq_cluster.backends.raft.storage.errors import StorageFullError


class TwoLeadersError(Exception):
    """There are two leaders in one term, which Raft rules out. This node must stop."""


class Consensus:
    """The Raft state of member ``me``. ``send(peer, message)`` returns false if the message cannot be sent."""

    def __init__(
        self,
        me: str,
        log: ConfigLog,
        send: Callable[[str, Message], bool],
        snapshots: SnapshotTransfer,
        environment: Environment,
    ) -> None:
        self.me = me
        self._log = log
        self._send = send
        self._monotonic = monotonic = environment.monotonic
        random = environment.random.random
        self._is_eligible = environment.is_eligible
        self._may_append = environment.may_append
        self.lacks_disk_space = False  # True if our disk had no room for the latest entries
        self._new_log_format = environment.new_log_format
        self.raft = RaftWrapper(
            me, log, self, timing=environment.timing, monotonic=monotonic, random=random
        )
        self.reads = ReadIndex(send)
        self.offers = CommitOffers(me, log, self.raft)
        self.elections = Elections(me, log, send, monotonic, random, environment.may_lead)
        self.replication = Replication(log, send, snapshots)
        self._connected: set[str] = set()  # the peers to which this node can send
        self.voters = [member.id for member in log.members if member.voter]
        self.is_alone = self.voters == [me]  # whether this node is the only voter
        # Leader state.
        self.leading_term = 0  # the term in which this node leads; 0 while it is not the leader
        self._is_heartbeat_due = False
        # Set when a received message leaves work for the engine's next round. The engine clears it.
        self.needs_round = False
        # Follower state, valid for the term ``_following_term``. An entry is first checked against the leader's log,
        # then synced, and only then acknowledged. So ``_acked <= _verified``.
        self._leader_seen_s = -float("inf")  # when the leader's last AppendEntries arrived
        self._following_term = 0
        self._verified = 0  # the log matches the leader's up to this index
        self._acked = 0  # the last match index that was sent to the leader
        self._last_append: AppendEntries | None = None  # the last append accepted in this term
        # Whether to send an ack once all entries are on disk, even if the match index is unchanged.
        self._is_ack_owed = False
        self._acked_read_round = 0  # the last ReadIndex round that this node has acknowledged
        # The highest committed index up to which this log is known to match the leader's. It is kept across terms.
        self._verified_commit = 0
        self.handlers: Final = self._handler_table()

    def _handler_table(self) -> dict[type[Any], Callable[[str, Any], None]]:
        return {
            AppendEntries: self._on_append,
            AppendAck: self._on_ack,
            AppendReject: self._on_reject,
            CommitOffer: self.offers.on_offer,
            HeartbeatAck: self._on_heartbeat_ack,
            HigherTerm: self._on_higher_term,
            PreVoteRequest: self._on_pre_vote_request,
            PreVoteReply: self._on_pre_vote,
            VoteRequest: self._on_vote_request,
            VoteReply: self._on_vote,
            TimeoutNow: self._on_timeout_now,
            ReadIndexRequest: self._on_read_index_request,
            ReadIndexInTerm: self._on_read_index_in_term,
            ReadIndexReply: self._on_read_index_reply,
        }

    # --- queries ------------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader, as far as it knows."""
        return self.raft.is_leader

    @property
    def leader(self) -> str:
        """The id of the current leader; "" if none is known or it has been silent for an election timeout."""
        if self.raft.is_leader:
            return self.me
        return self.raft.leader if self.is_leader_alive() else ""

    @property
    def term(self) -> int:
        return self.raft.term

    @property
    def is_term_durable(self) -> bool:
        """Whether the current term is on disk. Only then may older entries be truncated (``_may_truncate``)."""
        return self._log.vote_is_durable

    @property
    def needs_peer_acks(self) -> bool:
        """Whether this node is a leader that cannot commit or offer more until a peer acknowledges more entries."""
        if not self.leading_term or self.is_alone:
            return False
        return not (self.replication.any_match_above(self.raft.commit_index) or self._due_offers())

    def is_recently_active(self, peer: str) -> bool:
        """Return whether a peer is connected and has replied to this leader within an election timeout."""
        progress = self.replication.of(peer)
        since_s = self._monotonic() - self.raft.min_election_s
        return progress is not None and progress.is_up and progress.heard_s >= since_s

    def is_leader_alive(self) -> bool:
        """Return whether a leader is alive.

        On a follower, the leader must have been heard within an election timeout. On the leader, a majority of the
        voters must have replied within that time.
        """
        if self.raft.is_leader:
            live = sum(peer == self.me or self.is_recently_active(peer) for peer in self.voters)
            return live >= majority_of(len(self.voters))
        silent_s = self._monotonic() - self._leader_seen_s
        return bool(self.raft.leader) and silent_s < self.raft.min_election_s

    def match_index(self, peer: str) -> int:
        """Return a peer's match index: the last entry of this leader's log that is known to be on the peer's disk."""
        progress = self.replication.of(peer)
        return 0 if progress is None else progress.match

    def keeps_own_entry(self, index: int, term: int) -> bool:
        """Return whether the entry that this node has appended at ``index``, as leader of ``term``, is still there."""
        # A leader's entry cannot be replaced during its own term. Test the term first, because ``holds`` is false for
        # an entry that has been compacted.
        return term == self.raft.term or self._log.memory.holds(index, term)

    def durable_position(self) -> tuple[int, int] | None:
        """Return the current term and the last durable log index, or None while the term is not on disk.

        An index counts only if its entry is on disk and is known to match the leader's log.

        Peers remember this pair, to detect that this node's data directory was replaced by an older copy. The sign of
        an older copy is that this node later reports a lower ``last_position`` (see ``peer_positions``).
        """
        log = self._log
        term = self.raft.term
        if not log.vote_is_durable:
            return None
        verified = self._verified if self._following_term == term else 0
        return term, log.durable_index if self.is_leader else min(verified, log.durable_index)

    def last_position(self) -> tuple[int, int]:
        """Return the current term and the last index of the log."""
        return self.raft.term, self._log.memory.last_index

    def best_transferee(self, max_lag: float = float("inf")) -> str:
        """Return the best voter for a leadership transfer; "" if no live voter is within ``max_lag`` entries.

        Voters that are eligible for leadership come first. Among them, the voter with the highest match index wins.
        """
        min_match = self._log.memory.last_index - max_lag
        live = [voter for voter in self.voters if self.is_recently_active(voter)]
        near = [voter for voter in live if self.match_index(voter) >= min_match]
        return max(
            near, key=lambda id_: (self._is_eligible(id_), self.match_index(id_)), default=""
        )

    # --- the round ----------------------------------------------------------------------------

    def tick(self) -> None:
        """Advance the commit index, and run the wrapper's timers (election, heartbeat, step-down) if one is due."""
        raft = self.raft
        # The commit index is capped at what is on disk, so raise it again in case a sync has finished.
        raft.raise_commit(self._verified_commit)
        if not raft.is_leader:
            self.offers.take(self._following_term, self._verified)
        elif self.leading_term and raft.commit_index < self._log.memory.last_index:
            self._advance_commit()
        if raft.due_in_s() <= 0:
            raft.tick()
        self.update_leadership()

    def _advance_commit(self) -> None:
        """Advance the commit index to the last entry that a majority of the voters has on disk.

        Do nothing if that entry is from an earlier term (Raft paper, 5.4.2).
        """
        raft = self.raft
        index = self._log.durable_index if self.is_alone else self._majority_index()
        if index > raft.commit_index and self._log.memory.term_at(index) == raft.term:
            raft.raise_commit(index)

    def _majority_index(self) -> int:
        """Return the highest index that a majority of the voters has on disk."""
        log = self._log
        match_indexes = [
            log.durable_index if peer == self.me else self.match_index(peer) for peer in self.voters
        ]
        match_indexes.sort(reverse=True)
        return match_indexes[len(match_indexes) // 2]

    def finish_election(self) -> None:
        """Become the leader if this node has won an election and was waiting for its vote to reach the disk."""
        self.raft.finish_election()
        self.update_leadership()

    def update_leadership(self) -> None:
        """Set up or discard the leader's replication and read state, if this node has gained or lost the leadership."""
        term = self.raft.term if self.raft.is_leader else 0
        if term == self.leading_term:
            return
        self.leading_term = term
        self.reads.end_leadership()
        if term:
            self.reads.ask_again(self.raft.commit_index)
            self.replication.begin(self.peers(), self._connected.__contains__, self._monotonic())
            self._last_append = None
            # Every new leader begins by appending a no-op. If that is at index 1, the cluster is new, so also append
            # the log format that the cluster will use.
            if self.raft.noop_index == 1 and self._new_log_format > self._log.log_format:
                self.raft.append(format_command(self._new_log_format))
        else:
            self.replication.end()

    def restore_to(self, index: int) -> None:
        """Record that a snapshot of entry ``index`` was installed, so the log matches the leader's up to there."""
        self._verified_commit = max(self._verified_commit, index)
        self._verified = max(self._verified, index)
        self._is_ack_owed = True
        if self.raft.role == CANDIDATE:
            # The snapshot may have changed the voters, and the wrapper cannot take back the vote of one that is gone.
            self.raft.step_down(self.raft.term)

    def send_round(self) -> None:
        """Send the pending messages.

        A leader sends log entries. A follower sends its acknowledgement and any ReadIndex request. Pending votes are
        sent too.
        """
        if self.raft.is_leader:
            self._send_as_leader()
        else:
            self._send_ack()
            if self.reads.is_waiting and (leader := self.leader):
                self.reads.ask(leader, self._monotonic(), self.raft.term)
        if self.elections.unsent:
            self.elections.send_queued(self.raft)

    def _send_as_leader(self) -> None:
        raft = self.raft
        reads = self.reads
        has_reads = reads.is_waiting
        # Confirm no reads until this leader's initial no-op is committed. Before that, its commit index may be out of
        # date (Raft thesis 6.4).
        if has_reads and raft.commit_index >= raft.noop_index:
            reads.begin_round(self.offers.read_index)
        if not self.is_alone:
            for peer in self._due_offers():
                self.replication.send_offer(peer, self.offers.make())
        self.replication.push(
            raft.term,
            raft.commit_index,
            reads.round,
            self._monotonic(),
            is_heartbeat=self._is_heartbeat_due,
        )
        self._is_heartbeat_due = False
        if has_reads:
            self.confirm_reads()

    def _due_offers(self) -> list[str]:
        """Return the followers whose clients wait, and that could commit more if they were offered the durable log."""
        commit, index = self.raft.commit_index, self._log.durable_index
        if index <= commit:
            return []
        return self.replication.waiting_below(self.offers.partners(), commit, index)

    def confirm_reads(self) -> None:
        """Confirm each waiting read if a majority of the voters has acknowledged its ReadIndex round."""
        rounds = [
            self.reads.round if peer == self.me else self._read_round_of(peer)
            for peer in self.voters
        ]
        rounds.sort(reverse=True)
        # Confirm the reads up to the highest heartbeat round that a majority of the voters has acknowledged.
        self.reads.confirm(rounds[len(rounds) // 2])

    def _read_round_of(self, peer: str) -> int:
        progress = self.replication.of(peer)
        return 0 if progress is None else progress.round

    def _send_ack(self) -> None:
        """Acknowledge the entries that are on disk and are known to match the leader's log.

        The acknowledgement is sent only if it covers new entries, or if the leader awaits a reply.
        """
        log = self._log
        append = self._last_append
        if append is None or append.term != self.raft.term or not log.vote_is_durable:
            return
        match = min(self._verified, log.durable_index)
        is_all_on_disk = match == self._verified
        if match > self._acked or (self._is_ack_owed and is_all_on_disk):
            self._acked = match
            # If some entries are not on disk yet, send another acknowledgement after their sync.
            self._is_ack_owed = not is_all_on_disk
            self._send(self.raft.leader, AppendAck(append.term, append.epoch, append.round, match))

    # --- connections and members --------------------------------------------------------------

    def on_up(self, peer: str) -> None:
        self._connected.add(peer)
        self.replication.on_up(peer)

    def on_down(self, peer: str, *, is_outbound: bool) -> None:
        """Handle a lost connection. ``is_outbound`` is true if this node can no longer send to the peer."""
        if is_outbound:
            self._connected.discard(peer)
            self.replication.on_down(peer)
        if self.is_leader or peer != self.raft.leader:
            return
        # The leader may be dead, so request pre-votes soon. If only this link is broken, the other voters refuse them.
        self._leader_seen_s = -float("inf")
        self.raft.set_election_timer(self.elections.leader_loss_delay_s())

    def on_slow_frame(self, peer: str) -> None:
        """Count a partly received frame as a sign of life, because heartbeats and replies are queued behind it."""
        raft = self.raft
        if self._is_current_reply(peer, raft.term):
            self._on_heartbeat_ack(peer, HeartbeatAck(raft.term, 0))
        elif peer == raft.leader and peer in self._connected:
            self._leader_seen_s = self._monotonic()
            raft.set_election_timer()
            # The 0 is the ReadIndex round. It makes the reply a mere sign of life, which confirms no reads.
            self._send(peer, HeartbeatAck(raft.term, 0))

    def apply_configuration(self) -> None:
        """Pass the current member list on to the wrapper, the elections and the replication."""
        members = self._log.members
        self.voters = [member.id for member in members if member.voter]
        self.is_alone = self.voters == [self.me]
        others = [member for member in members if member.id != self.me]
        self.raft.set_members(
            [member.id for member in others if member.voter],
            [member.id for member in others if not member.voter],
        )
        self.elections.set_voters(self.voters)
        self.offers.set_voters(self.voters)
        if self.leading_term:
            self.replication.set_peers(
                self.peers(), self._connected.__contains__, self._monotonic()
            )

    def peers(self) -> list[str]:
        """Return the ids of the other current members."""
        return [member.id for member in self._log.members if member.id != self.me]

    def broadcast(self, message: Message) -> None:
        for peer in self.peers():
            self._send(peer, message)

    @property
    def member_lists(self) -> tuple[Configuration, ...]:
        return self._log.member_lists

    # --- messages: appends and their replies ----------------------------------------------------

    def _on_append(self, leader: str, append: AppendEntries) -> None:
        """Accept the sender as the leader, append its new entries, advance the commit index, and reply."""
        raft = self.raft
        if append.term < raft.term:
            self._send(leader, HigherTerm(raft.term))
            return
        if append.term == raft.term and raft.is_leader:
            raise TwoLeadersError(f"{leader} is also the leader of term {raft.term}")
        if append.term != self._following_term:
            self._start_following(append.term)
        verified, retry_from, prev_index, rows = check_append(
            self._log.memory, raft.commit_index, append
        )
        # Ignore the new entries (``rows``) in two cases: the disk is full, or they would overwrite entries while the
        # leader's term is not on disk yet. This node then rejects the next heartbeat, so the leader resends them.
        if rows and not self._may_truncate(append.term, prev_index):
            rows, verified = (), 0
        elif rows:
            self.lacks_disk_space = not self._try_reserve(rows)
            if self.lacks_disk_space:
                # Send no acknowledgement. It would make the leader resend the entries at once, in a busy loop.
                rows = ()
                verified = 0
                append = append._replace(wants_ack=False)
        if leader in self._connected:
            raft.receive_append(leader, append.term, prev_index, rows)
            self._leader_seen_s = self._monotonic()
        else:
            # The connection to the leader is down, so do not restart the election timer. The leader may be dead: its
            # kernel still sends buffered messages after the process is killed.
            due_in_s = raft.due_in_s()
            raft.receive_append(leader, append.term, prev_index, rows)
            raft.set_election_timer(due_in_s)
        self.update_leadership()
        # Commit only as far as this log is known to match the leader's (Raft, figure 2).
        self._verified_commit = max(self._verified_commit, min(append.commit, verified))
        raft.raise_commit(self._verified_commit)
        self._reply_to_append(leader, append, verified, retry_from)

    def _start_following(self, term: int) -> None:
        self._following_term = term
        self.lacks_disk_space = False
        self._verified = self._acked = self._acked_read_round = 0
        self._last_append = None
        self.reads.ask_again(self.raft.commit_index)

    def _may_truncate(self, term: int, prev_index: int) -> bool:
        """Return whether the leader of the given term may replace this node's entries after ``prev_index``.

        Truncation must wait until this node has saved ``term`` to disk. Otherwise, after a power cut, the node could
        restart in its old term with a shorter log than it reported before. Its peers would conclude that its data was
        rolled back, and reject the node (see the module ``peer_positions``).
        """
        is_truncating = prev_index < self._log.memory.last_index
        return not is_truncating or (term == self.raft.term and self.is_term_durable)

    def _try_reserve(self, rows: tuple[tuple[int, bytes], ...]) -> bool:
        size_bytes = sum(len(command) for _term, command in rows)
        if not self._may_append(size_bytes):
            return False
        try:
            self._log.reserve(size_bytes, len(rows))
        except StorageFullError:
            return False
        return True

    def _reply_to_append(
        self, leader: str, append: AppendEntries, verified: int, retry_from: int
    ) -> None:
        """Reject the append if ``retry_from`` is set. Otherwise remember it, to be acknowledged once it is on disk."""
        self._verified = max(self._verified, verified)
        # An AppendAck must wait until the entries and the term are on disk. Meanwhile, answer heartbeats with a
        # HeartbeatAck, so that the leader knows that this node is alive.
        awaits_disk = self._verified > self._log.durable_index or not self._log.vote_is_durable
        is_heartbeat = append.wants_ack and not append.rows
        if append.round > self._acked_read_round or (is_heartbeat and awaits_disk):
            # Acknowledge ReadIndex rounds and heartbeats at once, without waiting for the disk.
            self._acked_read_round = append.round
            self._send(leader, HeartbeatAck(append.term, append.round))
        if retry_from:
            self._send(leader, AppendReject(append.term, append.epoch, append.round, retry_from))
        else:
            self._last_append = append
            self._is_ack_owed = self._is_ack_owed or append.wants_ack

    def _on_ack(self, peer: str, ack: AppendAck) -> None:
        if not self._is_current_reply(peer, ack.term):
            return
        if ack.match > self._log.memory.last_index:
            raise TwoLeadersError(f"{peer} acknowledges entry {ack.match}, which is not in the log")
        self._note_reply(peer, ack.round)
        self.replication.on_ack(peer, ack.epoch, ack.match)
        self.raft.heard_from(peer)
        progress = self.replication.of(peer)
        assert progress is not None
        # Wake the engine only if this reply may let it commit entries, send more entries, or confirm reads.
        is_for_commit = ack.match > self.raft.commit_index
        if is_for_commit or progress.next <= self._log.memory.last_index or self.reads.is_waiting:
            self.needs_round = True

    def _on_reject(self, peer: str, reject: AppendReject) -> None:
        if self._is_current_reply(peer, reject.term):
            self._note_reply(peer, reject.round)
            self.replication.on_reject(peer, reject.epoch, reject.next)
            self.raft.heard_from(peer)

    def _on_heartbeat_ack(self, peer: str, ack: HeartbeatAck) -> None:
        if self._is_current_reply(peer, ack.term):
            self._note_reply(peer, ack.round)
            self.raft.heard_from(peer)

    def _is_current_reply(self, peer: str, term: int) -> bool:
        """Return whether a reply comes from a member and belongs to this node's current term as the leader."""
        is_current_term = bool(self.leading_term) and term == self.leading_term == self.raft.term
        return is_current_term and self.replication.of(peer) is not None

    def _note_reply(self, peer: str, read_round: int) -> None:
        """Record when a follower last replied, and the latest ReadIndex round that it has acknowledged."""
        progress = self.replication.of(peer)
        assert progress is not None
        progress.heard_s = self._monotonic()
        progress.round = max(progress.round, read_round)

    def _on_higher_term(self, peer: str, message: HigherTerm) -> None:
        if message.term > self.raft.term and find(self._log.members, peer) is not None:
            self.raft.step_down(message.term)
            self.update_leadership()

    # --- messages: elections ------------------------------------------------------------------

    def _on_pre_vote_request(self, candidate: str, request: PreVoteRequest) -> None:
        self.elections.on_pre_vote_request(
            candidate, request, self.raft, is_leader_alive=self.is_leader_alive()
        )

    def _on_pre_vote(self, voter: str, reply: PreVoteReply) -> None:
        self.elections.on_pre_vote(voter, reply, self.raft, is_leader_alive=self.is_leader_alive())

    def _on_vote_request(self, candidate: str, request: VoteRequest) -> None:
        self.elections.on_vote_request(
            candidate, request, self.raft, is_leader_alive=self.is_leader_alive()
        )
        self.update_leadership()

    def _on_vote(self, voter: str, vote: VoteReply) -> None:
        self.elections.on_vote(voter, vote, self.raft)
        self.update_leadership()

    def _on_timeout_now(self, leader: str, message: TimeoutNow) -> None:
        if message.term == self.raft.term and leader == self.raft.leader:
            self.elections.allow_transfer(message.term)
            self.raft.receive_timeout_now(leader, message.term)

    # --- messages: reads ----------------------------------------------------------------------

    def _on_read_index_request(self, peer: str, request: ReadIndexRequest) -> None:
        if self.is_leader:
            self.reads.on_request(peer, request.number)

    def _on_read_index_in_term(self, peer: str, request: ReadIndexInTerm) -> None:
        """Reply at once if the request itself shows that a majority still follows this leader."""
        raft = self.raft
        is_established = raft.commit_index >= raft.noop_index
        if request.term == raft.term and is_established and peer in self.offers.partners():
            self._send(peer, ReadIndexReply(request.number, self.offers.read_index))
            self.replication.await_commit(peer, self.offers.read_index)
        elif self.is_leader:
            self.reads.on_request(peer, request.number)

    def _on_read_index_reply(self, _peer: str, reply: ReadIndexReply) -> None:
        self.reads.on_response(reply.number, reply.read_index)

    # --- for the wrapper (WrapperCallbacks) ---------------------------------------------------------

    def may_elect(self) -> bool:
        return self.elections.may_elect(self.raft)

    def heartbeat(self) -> None:
        self._is_heartbeat_due = True

    def ask_vote(self, voter: str, term: int) -> None:
        self.elections.ask_vote(voter, term)

    def grant_vote(self, candidate: str, term: int) -> None:
        self.elections.grant(candidate, term)
