"""Connections that come from neither a member nor a client do not harm a cluster."""

import os
import pickle
import resource
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest
from tests.support.processes.cluster import ClusterProcess, until

import raftq
from raftq_cluster.auth.cluster_secret import ClusterSecret
from raftq_cluster.backends.raft.transport.authentication import FrameSigner
from raftq_cluster.backends.raft.transport.framing import LENGTH_BYTES, frame_header
from raftq_cluster.backends.raft.transport.handshake import ASK, PEER, Hello, pack
from raftq_cluster.core.rules import NEWEST

pytestmark = [pytest.mark.slow]

ANSWER_S = 30.0
IDLE = 500
GREEDY = 80  # connections to a node that may open only a few more files
SPARE = 24
MAX_GROWTH_BYTES = 64 << 20
PORTS = ("peer", "text", "http")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterProcess]:
    """Three nodes; five would show nothing else here."""
    with ClusterProcess(tmp_path_factory.mktemp("cluster"), 3) as running:
        yield running


@pytest.fixture
def unharmed(cluster: ClusterProcess) -> Iterator[None]:
    """Whatever the test does: the same voters, every node works, and nothing has grown.

    Another leader may be elected without any stranger: on a busy machine a heartbeat is late.
    """
    before = {name: resident_bytes(cluster, name) for name in cluster.nodes}
    yield
    for name in cluster.nodes:
        with raftq.Client(cluster.text_url(name), timeout=ANSWER_S) as client:
            task = client.put("/strangers", name)
            client.delete(task)
        assert resident_bytes(cluster, name) - before[name] < MAX_GROWTH_BYTES
        assert "Traceback" not in cluster[name].logs()
    until(
        lambda: sorted(cluster.roles().values()) == ["follower", "follower", "leader"],
        "all three nodes vote, and nobody else",
    )


def resident_bytes(cluster: ClusterProcess, name: str) -> int:
    pages = Path(f"/proc/{cluster[name].pid}/statm").read_text().split()[1]
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


def address(cluster: ClusterProcess, name: str, port: str) -> tuple[str, int]:
    node = cluster[name]
    return {"peer": cluster.peer(name), "text": node.text, "http": node.http}[port]


def connect(place: tuple[str, int]) -> socket.socket:
    return socket.create_connection(place, timeout=ANSWER_S)


def last_words(stranger: socket.socket) -> bytes:
    """What the node says until it ends the connection, for which it has ``ANSWER_S``."""
    said = b""
    with suppress(ConnectionError):
        while piece := stranger.recv(65_536):
            said += piece
    return said


class Bomb:
    """Makes a file where it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        return Path.touch, (self.path,)


@pytest.fixture(scope="module")
def cluster_id(cluster: ClusterProcess) -> str:
    """Asked before a stranger connects, because a node does not wait long for a hello."""
    return str(cluster.answer_of("n1")["cluster_id"])


def hello(of_cluster: str, **changed: Any) -> bytes:
    known = {
        "min_protocol": 2, "max_protocol": 2, "purpose": PEER, "node_id": "n2", "data_dir_id": "f" * 16,
        "cluster_id": of_cluster, "to": "n1",
    }  # fmt: skip
    return pack(Hello(**{**known, "reads": NEWEST, **changed}))


def say(stranger: socket.socket, frame: bytes) -> None:
    stranger.sendall(frame_header(frame) + frame)


def get_in(stranger: socket.socket, hello: bytes) -> FrameSigner:
    """Prove that we know the secret of the cluster, as somebody can who has taken over another node."""
    say(stranger, hello)
    size = int.from_bytes(stranger.recv(LENGTH_BYTES, socket.MSG_WAITALL))
    challenge = stranger.recv(size, socket.MSG_WAITALL)
    secret = ClusterSecret("", Path(), os.environ).value()
    signer = FrameSigner(secret, hello, challenge, accepts=False)
    say(stranger, signer.sign(b""))
    return signer


@pytest.mark.usefixtures("unharmed")
def test_node_ports_never_unpickle_input(
    cluster: ClusterProcess, cluster_id: str, tmp_path: Path
) -> None:
    bomb = pickle.dumps(Bomb(tmp_path / "opened"))
    for port in PORTS:
        for words in (bomb, frame_header(bomb) + bomb, bomb + b"\r\n\r\n"):
            with connect(address(cluster, "n1", port)) as stranger:
                stranger.sendall(words)
                with suppress(OSError):  # the node has reset the connection already
                    stranger.shutdown(socket.SHUT_WR)
                last_words(stranger)
    with connect(cluster.peer("n1")) as stranger:  # as the question of somebody who is let in
        signer = get_in(stranger, hello(cluster_id, purpose=ASK, nonce=b"1"))
        say(stranger, signer.sign(bomb))
        assert b"raftq welcome" in last_words(stranger)
    assert not (tmp_path / "opened").exists()


@pytest.mark.usefixtures("unharmed")
@pytest.mark.parametrize("purpose", [PEER, ASK])
def test_peer_port_reveals_nothing_without_secret(
    cluster: ClusterProcess, cluster_id: str, purpose: str
) -> None:
    with connect(cluster.peer("n1")) as stranger:
        say(stranger, hello(cluster_id, purpose=purpose))
        said = last_words(stranger)
    assert b"cluster secret" in said
    assert cluster_id.encode() not in said


@pytest.mark.usefixtures("unharmed")
@pytest.mark.parametrize(
    "forged",
    [
        {"data_dir_id": "0" * 16},
        {"data_dir_id": ""},
        {"cluster_id": "0" * 16},
        {"cluster_id": ""},
        {"node_id": "n9"},
        {"node_id": "n1"},
        {"to": "n3"},
        {"min_protocol": 9, "max_protocol": 9},
    ],
    ids="-".join,
)
def test_peer_port_rejects_forged_member(
    cluster: ClusterProcess, cluster_id: str, forged: dict[str, Any]
) -> None:
    with connect(cluster.peer("n1")) as stranger:
        get_in(stranger, hello(cluster_id, nonce=b"1", **forged))
        said = last_words(stranger)
    assert b"raftq refusal" in said
    assert b"raftq welcome" not in said


@pytest.mark.usefixtures("unharmed")
@pytest.mark.parametrize("port", PORTS)
def test_node_ports_reject_2_gib_length(cluster: ClusterProcess, port: str) -> None:
    head = {
        "peer": (2**31).to_bytes(4, "big"),
        "text": b"1 call modify 2147483648 ",
        "http": b"POST /v1/modify HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        b"Content-Length: 2147483648\r\n\r\n",
    }[port]
    with connect(address(cluster, "n1", port)) as stranger:
        stranger.sendall(head)
        with suppress(ConnectionError):
            for _ in range(64):
                stranger.sendall(bytes(65_536))
        last_words(stranger)


@pytest.mark.usefixtures("unharmed")
@pytest.mark.parametrize("port", PORTS)
def test_idle_connection_flood_blocks_no_client(cluster: ClusterProcess, port: str) -> None:
    with ExitStack() as crowd:
        for _ in range(IDLE):
            crowd.enter_context(connect(address(cluster, "n1", port)))
        with raftq.Client(cluster.text_url("n1"), timeout=ANSWER_S) as client:
            client.delete(client.put("/strangers", "meanwhile"))
        # A member finds its way in, too.
        other = next(name for name in ("n2", "n3") if name != cluster.leader())
        cluster.kill(other)
        cluster.start(other)
        with raftq.Client(cluster.text_url(other), timeout=ANSWER_S) as client:
            client.delete(client.put("/strangers", "back"))


@pytest.mark.usefixtures("unharmed")
def test_peer_port_times_out_slow_handshake(cluster: ClusterProcess, cluster_id: str) -> None:
    words = frame_header(hello(cluster_id)) + hello(cluster_id)
    with connect(cluster.peer("n1")) as stranger, connect(cluster.peer("n1")) as other:
        other.settimeout(0.1)  # between its bytes
        with suppress(ConnectionError):
            for place in range(len(words)):
                other.sendall(words[place : place + 1])
                with suppress(TimeoutError):
                    if not other.recv(1):
                        break
        last_words(stranger)
        other.settimeout(ANSWER_S)
        last_words(other)


@pytest.mark.usefixtures("unharmed")
@pytest.mark.parametrize("port", PORTS)
def test_node_out_of_descriptors_serves_clients_and_recovers(
    cluster: ClusterProcess, port: str
) -> None:
    pid = cluster["n1"].pid
    limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    taken = len(list(Path(f"/proc/{pid}/fd").iterdir()))
    with raftq.Client(cluster.text_url("n1"), timeout=ANSWER_S) as client, ExitStack() as greedy:
        client.delete(client.put("/strangers", "before"))
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (taken + SPARE, limits[1]))
        try:
            for _ in range(GREEDY):
                greedy.enter_context(connect(address(cluster, "n1", port)))
            client.delete(client.put("/strangers", "during"))
        finally:
            resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)
        greedy.close()
        client.delete(client.put("/strangers", "after"))
    cluster.answer_of("n1")  # it takes connections again
    other = next(name for name in ("n2", "n3") if name != cluster.leader())
    cluster.kill(other)
    cluster.start(other)  # it serves only when the others have taken its connections
