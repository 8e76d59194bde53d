"""Decide, on the leader, which log entries each follower gets next.

Each follower is in one of three states:

    PROBE       the leader does not know whether the logs match before ``next``: it sends one append and waits
    REPLICATE   the leader sends entries without waiting, up to a limit on the entries and bytes in flight
    SNAPSHOT    the log no longer has entry ``next``: the leader sends a snapshot instead of entries

If a follower rejects an append or reconnects, the leader *rewinds*: it puts the follower back into PROBE. Replies to
earlier appends may still arrive, and must not change the follower's state or cause more rewinds. So each rewind
increments a counter, the *epoch*. Each append carries the epoch, and the reply echoes it. A reply from an earlier epoch
can only raise the match index.

Source: Raft, 5.3, and thesis 10.2.1 (pipelining); the states are etcd's.
"""

from collections.abc import Callable, Iterable
from typing import Final, Protocol, TypeAlias

from raftq_cluster.backends.raft.consensus.wrapper_api import Log
from raftq_cluster.backends.raft.messages import AppendEntries, CommitOffer, LogRow, Message

# Limits of one AppendEntries message: as much as a follower can sync quickly. A single larger entry is sent alone.
MAX_APPEND_BYTES: Final = 1 << 20
MAX_APPEND_ENTRIES: Final = 64
# Limits on the unacknowledged entries for one peer: enough for several round trips, and still cheap to resend. The byte
# count is reset only when all entries are acknowledged. So under steady load, the leader pauses for acknowledgements
# after every ``WINDOW_BYTES``.
WINDOW_ENTRIES: Final = 1_024
WINDOW_BYTES: Final = 8 << 20
# The longest delay before a follower is told of a commit. The delay lets the commit index travel with the next entries,
# which saves both nodes the work of a separate message. There is no delay if the follower's clients are waiting for the
# commit.
NOTICE_S: Final = 0.005
NEVER_S: Final = float("inf")

PROBE: Final = "probe"
REPLICATE: Final = "replicate"
SNAPSHOT: Final = "snapshot"

_LeaderState: TypeAlias = tuple[int, int, int]  # the leader's term, commit index and read round


class SnapshotTransfer(Protocol):
    """Sends a snapshot to followers whose next entry is no longer in the log."""

    def begin_or_continue(self, peer: str, term: int) -> None:
        """Start sending the newest snapshot to a peer, or continue the running transfer."""
        ...

    def forget(self, peer: str) -> None:
        """Stop sending to this peer."""
        ...


class Progress:
    """The leader's replication state for one follower. Each leadership, and each new member, starts with a new one.

    Invariants:

    - ``0 <= match < next <= last_index + 1``, where ``last_index`` is that of the leader's log.
    - The follower has the leader's entries up to ``match`` on disk. Only an ``AppendAck`` of the leader's term raises
      ``match``, and nothing lowers it.
    - ``next`` is a guess, and falls only in ``rewind``. A wrong guess costs a rejection, and cannot commit anything.
    - The follower still followed this leader after the ReadIndex round ``round`` had begun. ``round`` never falls.
    - In PROBE, at most one append with entries of the current ``epoch`` is unacknowledged.

    Commits depend only on ``match``, and reads only on ``round``. The other fields decide what is sent, and when.
    """

    __slots__ = (
        "awaited",
        "epoch",
        "heard_s",
        "is_up",
        "match",
        "next",
        "offered",
        "round",
        "sent_bytes",
        "sent_commit",
        "sent_round",
        "state",
    )

    def __init__(self, next_index: int, now_s: float, *, is_up: bool) -> None:
        self.match = 0  # the match index: the follower has all entries up to here on disk
        self.next = next_index  # the index of the next entry to send
        self.epoch = 1
        self.round = 0  # the last ReadIndex round that the follower has acknowledged
        self.heard_s = now_s  # when the follower last replied
        self.is_up = is_up
        self.state = PROBE
        self.sent_bytes = 0  # bytes sent since the last time that nothing was in flight
        self.sent_commit = 0  # the last commit index that was sent
        self.sent_round = 0  # the last ReadIndex round that was sent
        # Clients of this follower may be waiting for entries to commit. This is the index of the latest such entry.
        self.awaited = 0
        self.offered = 0  # the index of the last ``CommitOffer`` that was sent

    @property
    def is_waiting(self) -> bool:
        """Whether the follower's clients wait for an entry that it cannot commit by what it has been sent."""
        return self.awaited > self.sent_commit and self.awaited > self.offered

    def rewind(self, next_index: int) -> None:
        """Restart replication to this follower at ``next_index``, in the state PROBE.

        Incrementing ``epoch`` marks the replies to all earlier appends as outdated.
        """
        self.next = max(next_index, self.match + 1)
        self.epoch += 1
        self.state = PROBE
        self.sent_bytes = 0
        self.sent_commit = self.offered = 0


class Replication:
    """All followers of a leader. ``send`` takes ``(peer, message)`` and returns false if the message cannot be sent."""

    def __init__(
        self, log: Log, send: Callable[[str, Message], bool], snapshots: SnapshotTransfer
    ) -> None:
        self._log = log
        self._send = send
        self._snapshots = snapshots
        self._peers: dict[str, Progress] = {}
        # The deadline for telling the followers a new commit index. If no append has carried the index by then, it is
        # sent in a separate message.
        self.notice_due_s = NEVER_S

    def begin(self, peers: Iterable[str], is_up: Callable[[str], bool], now_s: float) -> None:
        """Start replicating as a new leader. The leader's no-op entry must already be in the log."""
        self.end()
        # Start with the leader's no-op entry, which no follower has yet.
        next_index = self._log.memory.last_index
        self._peers = {peer: Progress(next_index, now_s, is_up=is_up(peer)) for peer in peers}

    def end(self) -> None:
        for peer in self._peers:
            self._snapshots.forget(peer)
        self._peers = {}

    def set_peers(self, peers: Iterable[str], is_up: Callable[[str], bool], now_s: float) -> None:
        """Update the followers after a membership change, keeping the progress of those that remain."""
        previous, self._peers = self._peers, {}
        next_index = self._log.memory.last_index + 1
        for peer in peers:
            progress = previous.get(peer)
            self._peers[peer] = progress or Progress(next_index, now_s, is_up=is_up(peer))
        for peer in previous.keys() - self._peers.keys():
            self._snapshots.forget(peer)

    def of(self, peer: str) -> Progress | None:
        """Return a follower's progress; None if it is not a member, or this node is not the leader."""
        return self._peers.get(peer)

    def any_match_above(self, index: int) -> bool:
        return any(progress.match > index for progress in self._peers.values())

    def needed_from(self, since_s: float) -> int | None:
        """Return the lowest log index that a follower still needs, or None.

        Followers that have been silent since ``since_s``, or that need a snapshot anyway, are ignored.
        """
        base = self._log.memory.base_index
        live = [progress for progress in self._peers.values() if progress.heard_s >= since_s]
        # ``match`` is below the log after an election or a snapshot transfer, until the follower has replied. Keep the
        # whole log for such a follower. ``next`` would be too high, because it counts entries that may never arrive.
        needed = [max(progress.match, base) + 1 for progress in live if progress.next > base]
        return min(needed, default=None)

    def on_up(self, peer: str) -> None:
        """Probe a reconnected peer again, because messages on the old connection may have been lost."""
        progress = self._peers.get(peer)
        if progress is not None:
            progress.is_up = True
            progress.rewind(progress.next)
            self._snapshots.forget(peer)

    def on_down(self, peer: str) -> None:
        """Stop sending to a peer until it reconnects."""
        progress = self._peers.get(peer)
        if progress is not None:
            progress.is_up = False
            self._snapshots.forget(peer)

    def on_ack(self, peer: str, epoch: int, match: int) -> None:
        """Record that the peer has all entries up to ``match`` on disk."""
        progress = self._peers[peer]
        if match > progress.match:
            progress.match = match
            progress.next = max(progress.next, match + 1)
        if progress.next == progress.match + 1:  # nothing is in flight
            progress.sent_bytes = 0
        if epoch == progress.epoch:
            progress.state = REPLICATE

    def on_reject(self, peer: str, epoch: int, next_index: int) -> None:
        """Go back to probing from ``next_index``, because the peer has rejected an append.

        A rejection with an old ``epoch`` is ignored: the rejected append was sent before the latest ``rewind``.
        """
        progress = self._peers[peer]
        if epoch == progress.epoch:
            progress.rewind(min(next_index, self._log.memory.last_index + 1))

    def on_snapshot_delivered(self, peer: str, index: int) -> None:
        """Probe from the entry after ``index``, because the peer has received the snapshot up to there."""
        progress = self._peers.get(peer)
        if progress is not None and progress.next <= index:
            progress.rewind(index + 1)

    def await_commit(self, peer: str, index: int) -> None:
        """Arrange to tell the peer as soon as entry ``index`` commits, because its clients wait for that entry."""
        progress = self._peers.get(peer)
        if progress is not None:
            progress.awaited = max(progress.awaited, index)

    def waiting_below(self, peers: Iterable[str], commit: int, index: int) -> list[str]:
        """Return those of ``peers`` whose clients wait for an uncommitted entry, and that were not offered ``index``.

        Leave out a peer that is not accepting entries. It could not use an offer, for which all reads would wait.
        """
        return [
            peer
            for peer in peers
            if (progress := self._peers[peer]).awaited > max(commit, progress.offered)
            and progress.offered < index
            and progress.state == REPLICATE
        ]

    def send_offer(self, peer: str, offer: CommitOffer) -> None:
        """Send an offer, which takes the place of the message that would announce its commit."""
        if self._send(peer, offer):
            self._peers[peer].offered = offer.index

    def push(
        self, term: int, commit: int, round_: int, now_s: float, *, is_heartbeat: bool
    ) -> None:
        """Send each connected peer whatever is due: entries, the commit index, a ReadIndex round or a heartbeat.

        Entries and heartbeats also carry the commit index and the ReadIndex round. If neither entries nor a heartbeat
        go to a peer, an empty append delivers these values when the peer needs them:

        - A new ReadIndex round is sent at once.
        - A new commit index is sent at once if the peer's clients are waiting for an entry that it was not offered.
        - Otherwise a new commit index is delayed until ``notice_due_s``, when the engine calls this method again.
        """
        is_notice_due = now_s >= self.notice_due_s
        is_notice_delayed = False
        leader_state = (term, commit, round_)
        for peer, progress in self._peers.items():
            if not progress.is_up:
                continue
            must_send = is_heartbeat or round_ > progress.sent_round
            if progress.next <= self._log.memory.base_index:
                # The peer's next entry has been compacted away, so send a snapshot.
                progress.state = SNAPSHOT
                self._snapshots.begin_or_continue(peer, term)
                if must_send:
                    self._send_without_position(
                        peer, progress, term, round_, wants_ack=is_heartbeat
                    )
                continue
            self._send_entries(peer, progress, leader_state, is_heartbeat=is_heartbeat)
            if commit <= progress.sent_commit and round_ <= progress.sent_round:
                # The peer has already been sent the current commit index and read round.
                continue
            if must_send or is_notice_due or progress.is_waiting:
                self._send_append(peer, progress, leader_state, (), wants_ack=False)
            else:
                is_notice_delayed = True
        if not is_notice_delayed:
            self.notice_due_s = NEVER_S
        elif self.notice_due_s == NEVER_S:  # keep an earlier deadline, if one is set
            self.notice_due_s = now_s + NOTICE_S

    def _send_without_position(
        self, peer: str, progress: Progress, term: int, round_: int, *, wants_ack: bool
    ) -> None:
        """Send a heartbeat or ReadIndex round, without a log position, to a follower that is receiving a snapshot."""
        progress.sent_round = round_
        commit = prev_index = prev_term = 0
        message = AppendEntries(
            term, progress.epoch, round_, commit, prev_index, prev_term, wants_ack, rows=()
        )
        self._send(peer, message)

    def _send_entries(
        self, peer: str, progress: Progress, leader_state: _LeaderState, *, is_heartbeat: bool
    ) -> None:
        """Send as many entries as the window allows. If none are sent and a heartbeat is due, send the heartbeat."""
        log = self._log
        if progress.state == SNAPSHOT:
            # No snapshot is needed any more, because the follower's next entry is in the leader's log.
            progress.state = PROBE
        while progress.next <= log.memory.last_index and self._is_window_open(progress):
            rows, size = self._next_batch(progress.next)
            if not rows:
                break  # the entries are being read from disk; a later round sends them
            if not self._send_append(peer, progress, leader_state, rows, wants_ack=True):
                return
            progress.next += len(rows)
            progress.sent_bytes += size
            is_heartbeat = False
        if is_heartbeat:
            self._send_append(peer, progress, leader_state, (), wants_ack=True)

    def _is_window_open(self, progress: Progress) -> bool:
        in_flight = progress.next - progress.match - 1
        if progress.state == PROBE:  # only one append with entries may be in flight
            # ``sent_bytes`` shows whether that append has been sent: ``rewind`` resets the count to 0, and every entry
            # adds at least one byte.
            return progress.sent_bytes == 0
        return in_flight < WINDOW_ENTRIES and progress.sent_bytes < WINDOW_BYTES

    def _send_append(
        self,
        peer: str,
        progress: Progress,
        leader_state: _LeaderState,
        rows: tuple[LogRow, ...],
        *,
        wants_ack: bool,
    ) -> bool:
        term, commit, round_ = leader_state
        prev = progress.next - 1
        prev_term = self._log.memory.term_at(prev)
        message = AppendEntries(
            term, progress.epoch, round_, commit, prev, prev_term, wants_ack, rows
        )
        if not self._send(peer, message):
            return False
        progress.sent_commit = commit
        progress.sent_round = round_
        return True

    def _next_batch(self, start: int) -> tuple[tuple[LogRow, ...], int]:
        """Return the entries for one message, from index ``start`` on, and their size in bytes.

        Returns no entries if entry ``start`` must first be read from disk.
        """
        entries = self._log.memory.entries(start, start + MAX_APPEND_ENTRIES)
        size = 0
        for count, (_term, command) in enumerate(entries):
            size += len(command)
            if size > MAX_APPEND_BYTES and count:
                return tuple(entries[:count]), size - len(command)
        return tuple(entries), size
