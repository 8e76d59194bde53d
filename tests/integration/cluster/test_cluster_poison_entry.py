"""Three real nodes with a bug follow "Recover from a poison entry" in ``docs/recovery.md``."""

import shlex

import pytest
from tests.support.processes.cluster import ClusterProcess
from tests.support.processes.node import NodeProcess, run_module

import raftq
from free_ports import free_address

PROGRAM = "tests.support.processes.poisoned_raftqd"


def test_recover_with_the_command_from_the_fatal_message_keeps_all_acknowledged_tasks(tmp_path):
    with ClusterProcess(tmp_path, 3, program=PROGRAM) as cluster:
        leader = cluster.leader()
        with raftq.Client(cluster.text_url(leader), timeout=2) as client:
            ids = {client.put("/work", number).id for number in range(20)}
            with pytest.raises(raftq.OutcomeUnknown):
                client.put("/poison", 1)
        assert cluster[leader].wait() == 1
    message = cluster[leader].logs().splitlines()[-1]
    assert message.startswith("raftqd: poison entry: log entry ")

    _, *arguments = shlex.split(message.partition("on one node only: ")[2])
    result = run_module(PROGRAM, *arguments, "--yes", cwd=tmp_path)
    assert result.returncode == 0, result.stderr
    assert "Skipped operations: 1. Recovered tasks: 20." in result.stdout

    peer = free_address()
    first = NodeProcess(
        tmp_path / f"{leader}-recovered", "--peer", peer, "--join", "wait", program=PROGRAM
    )
    second = NodeProcess(tmp_path / "n4", "--join", peer, program=PROGRAM)
    third = NodeProcess(tmp_path / "n5", "--join", peer, program=PROGRAM)
    with first, second, third, raftq.Client(third.text_url) as client:
        ids.add(client.put("/work", "new").id)
        assert {task.id for task in client.tasks("/work")} == ids
        assert [queue.name for queue in client.queues()] == ["/work"]
        verified = run_module(
            "raftq.cli", "--url", third.text_url, "cluster", "verify", cwd=tmp_path
        )
        assert verified.returncode == 0, verified.stdout + verified.stderr
