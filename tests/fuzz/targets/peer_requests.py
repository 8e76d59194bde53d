"""Fuzz the decoders of join and handshake messages. Any input either round-trips or raises ``PeerError``."""

from collections.abc import Callable, Iterator
from typing import Any, Final

from raftq_cluster.backends.raft.log_entries import Member, encode_members
from raftq_cluster.backends.raft.membership import join_messages
from raftq_cluster.backends.raft.transport import handshake
from raftq_cluster.backends.raft.transport.api import PeerError
from raftq_cluster.backends.raft.transport.handshake import Hello, HelloAccepted, HelloRefused
from tests.fuzz.source import Source

READERS: Final[tuple[tuple[Callable[[bytes], Any], Callable[[Any], bytes]], ...]] = (
    (join_messages.decode_request, join_messages.encode),
    (join_messages.decode_response, join_messages.encode),
    (handshake.read_hello, handshake.pack),
    (handshake.read_hello_reply, handshake.pack),
)


def fuzz(data: bytes) -> None:
    """Choose a decoder by the first byte, and pass it the remaining bytes."""
    source = Source(data)
    read, write = source.pick(READERS)
    try:
        message = read(source.rest())
    except PeerError as error:
        reason = str(error)
    else:
        assert read(write(message)) == message
        return
    assert reason


def seeds() -> Iterator[bytes]:
    """Yield each kind of message, and malformed and deeply nested inputs."""
    members = encode_members([Member("n1", "h:1", True, "b1")])
    for request in (
        join_messages.IdentifyRequest(),
        join_messages.JoinRequest(peer="h:1"),
        join_messages.AdmitNotice(cluster_id="c1", members=members, index=7),
    ):
        yield b"\0" + join_messages.encode(request)
    formed = join_messages.FormedNode(
        cluster_id="c1", node_id="n1", data_dir_id="b1", members=members, index=7, is_committed=True,
        first_members=members, first_index=1,
    )  # fmt: skip
    for response in (
        join_messages.UnformedNode(node_id="n1", data_dir_id="b1", initial={"n1": "h:1"}),
        formed,
        join_messages.JoinAccepted(cluster_id="c1", members=members, index=7),
        join_messages.RedirectToLeader(leader="h:1"),
        join_messages.RetryLater(why="later"),
        join_messages.JoinRefused(why="no"),
        join_messages.AdmitAccepted(),
    ):
        yield b"\1" + join_messages.encode(response)
    message = Hello(
        min_protocol=2, max_protocol=2, purpose="peer", cluster_id="c1", node_id="n2", data_dir_id="b2", end=(1, 2)
    )  # fmt: skip
    yield b"\2" + handshake.pack(message)
    yield b"\3" + handshake.pack(
        HelloAccepted(protocol=2, cluster_id="c1", node_id="n2", data_dir_id="b2")
    )
    yield b"\3" + handshake.pack(HelloRefused(why="no", is_final=True))
    for reader in range(len(READERS)):
        yield bytes((reader,)) + b"\x81\xa4kind\xa3who"
        yield bytes((reader, 0xC1))
        yield bytes((reader,)) + b"\x81\xa1a" * 1_300
