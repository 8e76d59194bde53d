"""The leader's side of a snapshot transfer, with a fake follower."""

import errno
from pathlib import Path

import pytest
from tests.support.virtual.disk import Fault, VirtualDisk

from raftq_cluster.backends.raft.messages import SnapshotAck
from raftq_cluster.backends.raft.snapshots.sender import (
    CHUNK_BYTES,
    RESEND_S,
    STALLED_S,
    WINDOW_BYTES,
    SnapshotSender,
)
from raftq_cluster.backends.raft.storage.snapshots import SnapshotStore

SNAPSHOTS = Path("/snapshots")
TERM = 7
SIZE = 10 * CHUNK_BYTES


class Leader:
    """A sender over a disk in memory, with a fake clock and network."""

    def __init__(self):
        self.disk = VirtualDisk()
        self.disk.make_directory(SNAPSHOTS)
        self.store = SnapshotStore(self.disk, SNAPSHOTS)
        self.base_index = 0
        self.seconds = 100.0
        self.takes = True
        self.chunks = []
        self.arrived = []
        self.sender = SnapshotSender(
            self.store,
            self._send,
            lambda: self.seconds,
            base_index=lambda: self.base_index,
            on_delivered=lambda peer, index: self.arrived.append((peer, index)),
            sources=lambda: pytest.fail("these snapshots name no values on disk"),
        )

    def _send(self, peer, chunk):
        if self.takes:
            self.chunks.append((peer, chunk))
        return self.takes

    def snapshot(self, index, size=SIZE):
        writer = self.store.begin(index, 3, b"members")
        writer.write(bytes(range(256)) * (size // 256))
        writer.finish()
        self.store.prune()
        return self.disk.content(self.disk.paths()[-1])

    def push(self, peer="n2"):
        """What the leader does in every round; return what was sent."""
        self.sender.begin_or_continue(peer, TERM)
        return self.taken()

    def taken(self):
        chunks, self.chunks = [chunk for _, chunk in self.chunks], []
        return chunks

    def ack(self, offset, *, peer="n2", index=50, term=TERM):
        self.sender.on_ack(peer, SnapshotAck(term, index, 3, offset), TERM)
        return self.taken()

    def pass_s(self, seconds):
        self.seconds += seconds


@pytest.fixture
def leader():
    leader = Leader()
    leader.snapshot(50)
    return leader


def offsets(chunks):
    return [chunk.offset for chunk in chunks]


def test_sender_streams_newest_snapshot_in_order():
    leader = Leader()
    leader.snapshot(20)
    raw = leader.snapshot(50)
    waiting, got = leader.push(), b""
    while waiting:
        chunk = waiting.pop(0)
        assert (chunk.term, chunk.snapshot_index, chunk.snapshot_term) == (TERM, 50, 3)
        assert (chunk.offset, chunk.size) == (len(got), len(raw))
        got += chunk.data
        waiting += leader.ack(len(got))
    assert got == raw
    assert leader.arrived == [("n2", 50)]


def test_sender_limits_in_flight_bytes_to_window(leader):
    assert sum(len(chunk.data) for chunk in leader.push()) == WINDOW_BYTES
    assert leader.push() == []
    assert offsets(leader.ack(CHUNK_BYTES)) == [WINDOW_BYTES]


def test_sender_probes_silent_peer_with_one_byte_and_resumes(leader):
    leader.push()
    leader.ack(CHUNK_BYTES)
    leader.pass_s(RESEND_S - 0.01)
    assert leader.push() == []
    leader.pass_s(0.02)
    (probe,) = leader.push()
    assert (probe.offset, len(probe.data)) == (CHUNK_BYTES, 1)
    assert offsets(leader.ack(CHUNK_BYTES + 1)) == [n * CHUNK_BYTES + 1 for n in range(1, 5)]


def test_sender_sends_each_chunk_once_on_slow_link(leader):
    waiting, sent_bytes, held = leader.push(), 0, 0
    while waiting:
        chunk = waiting.pop(0)
        sent_bytes += len(chunk.data)
        assert sent_bytes < chunk.size + CHUNK_BYTES
        held = max(held, chunk.offset + len(chunk.data))
        for _ in range(3 if len(chunk.data) > 1 else 0):  # so long it takes to arrive
            leader.pass_s(RESEND_S)
            waiting += leader.push()
        waiting += leader.ack(held)
    assert leader.arrived == [("n2", 50)]


def test_sender_restarts_when_peer_lost_progress(leader):
    leader.push()
    leader.ack(3 * CHUNK_BYTES)
    assert offsets(leader.ack(0)) == [n * CHUNK_BYTES for n in range(4)]
    assert leader.ack(0) == []  # the replies to in-flight chunks add nothing


def test_sender_skips_ahead_when_peer_has_more(leader):
    leader.push()
    assert offsets(leader.ack(6 * CHUNK_BYTES + 5))[0] == 6 * CHUNK_BYTES + 5


def test_sender_repeats_last_byte_until_acknowledged(leader):
    size = leader.push()[0].size
    assert offsets(leader.ack(size - 1)) == [size - 1]
    for _ in range(50):
        leader.pass_s(RESEND_S + 0.01)
        assert offsets(leader.push()) == [size - 1]
    assert leader.arrived == []
    assert leader.ack(size) == []
    assert leader.arrived == [("n2", 50)]
    assert leader.disk.opened == []


def test_sender_ends_stream_when_peer_needs_nothing(leader):
    leader.ack(leader.push()[0].size)
    assert (leader.arrived, leader.disk.opened) == ([("n2", 50)], [])


@pytest.mark.parametrize("wrong", [{"term": TERM - 1}, {"index": 49}, {"peer": "n3"}])
def test_sender_ignores_unrelated_acknowledgements(leader, wrong):
    leader.push()
    assert leader.ack(SIZE * 2, **wrong) == []
    assert leader.arrived == []
    assert leader.sender.oldest_index() == 50


def test_sender_retries_after_backpressure(leader):
    leader.takes = False
    leader.push()
    leader.takes = True
    assert leader.push() == []
    leader.pass_s(RESEND_S + 0.01)
    assert offsets(leader.push()) == [0]


def test_sender_finishes_snapshot_pruned_meanwhile(leader):
    chunk = leader.push()[0]
    leader.snapshot(60)
    assert leader.ack(CHUNK_BYTES)[0].snapshot_index == 50
    assert leader.sender.oldest_index() == 50
    leader.ack(chunk.size)
    assert leader.push()[0].snapshot_index == 60


def test_sender_restarts_with_newer_snapshot_after_log_compaction(leader):
    leader.push()
    leader.ack(3 * CHUNK_BYTES)
    leader.snapshot(60)
    leader.base_index = 50
    assert leader.push() == []  # what follows it is still in the log
    leader.base_index = 51
    chunks = leader.push()
    assert {chunk.snapshot_index for chunk in chunks} == {60}
    assert chunks[0].offset == 0
    assert len(leader.disk.opened) == 1


def test_sender_switches_stalled_peer_to_newest_snapshot(leader):
    leader.push()
    leader.snapshot(90, size=CHUNK_BYTES)
    leader.pass_s(STALLED_S - 0.01)
    assert {chunk.snapshot_index for chunk in leader.push()} == {50}
    leader.pass_s(RESEND_S + 0.01)
    assert {chunk.snapshot_index for chunk in leader.push()} == {90}


def test_sender_keeps_snapshot_for_progressing_peer(leader):
    leader.push()
    leader.snapshot(90)
    for number in range(1, 5):
        leader.pass_s(STALLED_S - 1)
        leader.ack(number * CHUNK_BYTES)
        assert {chunk.snapshot_index for chunk in leader.push()} <= {50}
    assert leader.sender.oldest_index() == 50


def test_oldest_index_ignores_stalled_peer(leader):
    leader.push()
    assert leader.sender.oldest_index() == 50
    leader.pass_s(STALLED_S + 1)
    assert leader.sender.oldest_index() is None
    leader.ack(CHUNK_BYTES)
    assert leader.sender.oldest_index() == 50


def test_sender_retries_open_after_descriptor_exhaustion(leader):
    leader.snapshot(50)
    leader.disk.faults.append(Fault("open", errno.EMFILE))
    assert not leader.push()
    assert not leader.push()  # not in each round
    leader.pass_s(RESEND_S)
    assert leader.push()


def test_sender_continues_stream_if_newer_snapshot_cannot_be_opened(leader):
    leader.snapshot(50)
    sent = len(leader.push())
    leader.snapshot(60)
    leader.disk.faults.append(Fault("open", errno.EMFILE))
    leader.pass_s(STALLED_S)
    assert not leader.push()
    leader.pass_s(RESEND_S)
    (chunk,) = leader.push()
    assert (sent > 1, chunk.snapshot_index, chunk.offset) == (True, 60, 0)


def test_sender_keeps_one_stream_per_peer(leader):
    leader.push("n2")
    leader.snapshot(60)
    assert leader.push("n3")[0].snapshot_index == 60
    assert leader.sender.oldest_index() == 50
    leader.sender.forget("n2")
    assert leader.sender.oldest_index() == 60
    leader.sender.close()
    assert (leader.sender.oldest_index(), leader.disk.opened) == (None, [])


def test_sender_forget_restarts_stream(leader):
    leader.push()
    leader.ack(3 * CHUNK_BYTES)
    leader.sender.forget("n2")
    assert leader.ack(4 * CHUNK_BYTES) == []
    assert leader.push()[0].offset == 0
