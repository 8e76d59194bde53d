"""``raftqd dev`` while it starts: it does not hang, and its errors are actionable."""

import asyncio
import socket
from unittest.mock import Mock

import pytest

from raftq_cluster.commands.dev import messages, processes, session
from raftq_cluster.commands.dev.addresses import DevOptions, check_options, reserve_ports
from raftq_cluster.config import StartError
from raftq_cluster.config.settings import Address

ANY_PORT = "127.0.0.1:0"
ONE_NODE = DevOptions(True, None, 1, ANY_PORT, ANY_PORT, ANY_PORT)


def test_dev_blames_data_dir_not_flag_for_taken_peer_port(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as other:
        (tmp_path / "dev-peers").write_text(f"127.0.0.1:{other.getsockname()[1]}\n")
        with (
            pytest.raises(StartError) as caught,
            reserve_ports(ONE_NODE._replace(nodes=3), tmp_path),
        ):
            pass
    assert caught.value.sentence.startswith("--data-dir: ")
    assert "--peer" not in caught.value.sentence


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.real_time
async def test_wait_until_ready_skips_other_output(tmp_path):
    (tmp_path / "noisy.py").write_text(
        "import signal\nprint('hello\\nraftq ready ', flush=True)\nsignal.pause()\n"
    )
    child = processes.Child("n1", ["noisy"], folder=tmp_path, http=Address("127.0.0.1", 1))
    await child.start(lambda _child, _code: None)
    try:
        await asyncio.wait_for(child.wait_until_ready(), 20)
    finally:
        await child.stop()


@pytest.mark.asyncio
async def test_dev_does_not_restart_unstarted_process(tmp_path, monkeypatch):
    started = []

    async def restart(_session, child):
        started.append(child)

    monkeypatch.setattr(session.Session, "_restart", restart)
    with reserve_ports(ONE_NODE, tmp_path) as layouts:
        dev = session.Session(ONE_NODE, layouts)
        dev._restart_exited()
        await asyncio.gather(*dev._restarts)
    assert started == []


def test_find_leader_times_out(monkeypatch):
    connection = Mock()
    connection.getresponse().read.side_effect = [b'{"leader": ""}']
    monkeypatch.setattr(session, "HTTPConnection", Mock(return_value=connection))
    monkeypatch.setattr(session, "START_TIMEOUT_S", 0)
    with pytest.raises(StartError, match="knows no leader"):
        session._find_leader(Address("127.0.0.1", 1))


def test_reserve_ports_rejects_port_used_twice(tmp_path):
    options = ONE_NODE._replace(nodes=3, http="127.0.0.1:28000", text="127.0.0.1:28010")
    with pytest.raises(StartError, match="28010 twice"), reserve_ports(options, tmp_path):
        pass


def test_exit_message_reports_unnamed_signal_by_number():
    assert messages.exit_message("n1", -35) == "n1 was killed by signal 35"


def test_dev_accepts_existing_data_of_ten_nodes(tmp_path):
    for number in range(1, 11):
        (tmp_path / f"n{number}").mkdir()
        (tmp_path / f"n{number}" / "node.toml").touch()
    check_options(ONE_NODE._replace(memory=False, data_dir=str(tmp_path), nodes=5, shards=2))


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.real_time
async def test_wait_until_ready_reports_the_cause_of_a_timeout(tmp_path, monkeypatch):
    monkeypatch.setattr(processes, "START_TIMEOUT_S", 0)
    (tmp_path / "mute.py").write_text("import signal\nsignal.pause()\n")
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        child = processes.Child(
            "n1", ["mute"], folder=tmp_path, http=Address(*unused.getsockname())
        )
        await child.start(lambda _child, _code: None)
        try:
            with pytest.raises(
                StartError, match=r"no response from .* load average .* -m mute --log-level"
            ):
                await child.wait_until_ready()
        finally:
            await child.stop()


@pytest.mark.parametrize(
    ("nodes", "shards", "reason"), [(1, 1, "pass --nodes 3"), (3, 2, "--shards is not allowed")]
)
def test_check_options_refuses_faults_without_exactly_one_cluster(nodes, shards, reason):
    with pytest.raises(StartError, match=reason):
        check_options(ONE_NODE._replace(faults=True, nodes=nodes, shards=shards))
