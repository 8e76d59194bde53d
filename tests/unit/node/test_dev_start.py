"""``raftqd dev`` while it starts: it does not hang, and its errors say what helps."""

import socket

import pytest

from raftq_cluster.commands.dev.addresses import DevOptions, reserve_ports
from raftq_cluster.config import StartError

ANY_PORT = "127.0.0.1:0"
ONE_NODE = DevOptions(True, None, 1, ANY_PORT, ANY_PORT, ANY_PORT)


def test_a_taken_peer_port_of_the_previous_run_is_not_blamed_on_a_flag(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as other:
        (tmp_path / "dev-peers").write_text(f"127.0.0.1:{other.getsockname()[1]}\n")
        with (
            pytest.raises(StartError) as caught,
            reserve_ports(ONE_NODE._replace(nodes=3), tmp_path),
        ):
            pass
    assert caught.value.sentence.startswith("--data-dir: ")
    assert "--peer" not in caught.value.sentence
