"""The systemd unit's command starts a cluster with ``deploy/raftq.toml``, from the directory ``/``."""

import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from tests.support.processes.node import REPOSITORY, child_environment
from tests.support.processes.secured_node import run_raftq

from free_ports import free_ports
from ready_line import facts_of, first_line

NODES = ("n1", "n2", "n3")


def command_of(node: str, folder: Path, peers: dict[str, int]) -> list[str]:
    """Write a node's settings as the file says, and return the unit's command. Only paths and addresses differ."""
    settings = (REPOSITORY / "deploy/raftq.toml").read_text()
    settings = re.sub(r'\bn1(?=[".])', node, settings).replace("/etc/raftq/", f"{folder}/")
    settings = settings.replace('peer = "10.0.0.1:', f'peer = "10.0.0.{node[1:]}:')
    settings = re.sub(
        r"10\.0\.0\.(\d):7678", lambda it: f"127.0.0.1:{peers[f'n{it[1]}']}", settings
    )
    (folder / f"{node}.toml").write_text(re.sub(r"0\.0\.0\.0:\d+", "127.0.0.1:0", settings))
    unit = (REPOSITORY / "deploy/raftqd.service").read_text()
    (command,) = re.findall(r"^ExecStart=(.*)", unit, re.MULTILINE)
    places = {
        "/opt/raftq/bin/raftqd": Path(sys.executable).with_name("raftqd"),
        "/etc/raftq/raftq.toml": folder / f"{node}.toml",
        "/var/lib/raftq": folder / node,
    }
    return [str(places.get(word, word)) for word in command.split()]


def test_unit_starts_a_cluster_with_the_shipped_settings(tmp_path: Path) -> None:
    run_raftq("cert", "dev", *NODES, "--out", ".", cwd=tmp_path).check_returncode()
    token = run_raftq("token", "new", "ops", "--grant=all:*", "--file=tokens.toml", cwd=tmp_path)
    peers = dict(zip(NODES, free_ports(len(NODES)), strict=True))
    with ExitStack() as stack:
        processes = []
        for node in NODES:
            command = command_of(node, tmp_path, peers)
            process = subprocess.Popen(
                command, cwd="/", env=child_environment(), stdout=subprocess.PIPE
            )
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        url = "raftqs://" + ",".join(facts_of(first_line(it))["text"] for it in processes)
        client = {"RAFTQ_URL": url, "RAFTQ_CA": "ca.pem", "RAFTQ_TOKEN": token.stdout.strip()}
        waited = run_raftq("cluster", "wait", cwd=tmp_path, **client)
        assert waited.returncode == 0, waited.stderr


def test_unit_sets_a_home_directory_that_the_node_can_read() -> None:
    """Without one, the node talks plain text to PostgreSQL, and cannot read ``~/.pgpass``.

    ``ProtectHome=yes`` makes ``/home`` inaccessible (systemd.exec). libpq gives up TLS if it cannot look for
    ``~/.postgresql/postgresql.crt``: see ``initialize_SSL`` in its ``fe-secure-openssl.c``.
    """
    unit = (REPOSITORY / "deploy/raftqd.service").read_text()
    assert re.findall(r"^Environment=HOME=(.*)", unit, re.MULTILINE) == ["/etc/raftq"]
    assert "chown -R raftq /etc/raftq" in unit
