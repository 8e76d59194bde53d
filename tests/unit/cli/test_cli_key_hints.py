"""``--key`` names a private key. A user who means a task's key gets a hint that works for the command."""

import pytest
from tests.support.client.raftq_command import Opened, invoke


@pytest.mark.parametrize("command", ["cancel", "jobs", "requeue", "rm", "fork"])
@pytest.mark.parametrize("option", ["--key", "--task-key"])
def test_command_without_task_key_says_how_to_get_the_id(queue, command, option):
    ran = invoke(Opened(queue), command, "/shop/order", option, "order-7")
    assert ran.code == 2
    assert "raftq get FUNCTION --task-key KEY" in ran.err
    assert "Did you mean" not in ran.err


@pytest.mark.parametrize("command", ["get", "history", "task list"])
def test_command_with_task_key_suggests_it(queue, command):
    ran = invoke(Opened(queue), *command.split(), "/shop/order", "--key", "order-7")
    assert (ran.code, "Did you mean --task-key?" in ran.err) == (2, True)
