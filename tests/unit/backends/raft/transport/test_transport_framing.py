"""Frames in a stream of bytes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq_cluster.backends.raft.transport.api import PeerError
from raftq_cluster.backends.raft.transport.framing import (
    MAX_HELLO_BYTES,
    FrameReader,
    frame_header,
)


@given(st.lists(st.binary(min_size=1, max_size=300), max_size=8), st.integers(1, 50))
def test_frame_reader_round_trips_at_any_chunking(frames, piece):
    stream = b"".join(frame_header(frame) + frame for frame in frames)
    reader = FrameReader()
    found = []
    for start in range(0, len(stream), piece):
        found += reader.feed(stream[start : start + piece])
    assert found == frames


@pytest.mark.parametrize("size", [0, MAX_HELLO_BYTES + 1, 2**31, 2**32 - 1])
def test_frame_reader_rejects_invalid_length_before_payload(size):
    with pytest.raises(PeerError, match="a frame of"):
        list(FrameReader().feed(size.to_bytes(4, "big")))


def test_frame_reader_recognizes_tls_handshake():
    with pytest.raises(PeerError, match="uses TLS, and this one does not"):
        list(FrameReader().feed(b"\x16\x03\x01\x02\x00\x01"))


@given(st.binary(max_size=200))
def test_frame_reader_raises_only_peer_error_on_arbitrary_bytes(data):
    reader = FrameReader()
    try:
        for frame in reader.feed(data):
            assert 0 < len(frame) <= MAX_HELLO_BYTES
    except PeerError:
        pass
