"""Shell workers share one claimant, so only the version in ``ID@VERSION`` fences a worker that has lost its lease."""

import re
from types import SimpleNamespace

import pytest
from tests.support.client.raftq_command import Ran, invoke

from raftq.cli.error_messages import CONFLICT, OK
from raftq.testing import ManualClock, MemoryQueue

VERBS = ["done", "fail", "release", "renew"]


def run(queue: MemoryQueue[ManualClock], command: str) -> Ran:
    """Run a command with the claimant that the command line chooses."""
    opened = SimpleNamespace(connect=lambda _url, claimant, **_options: queue.client(claimant))
    return invoke(opened, *command.split())


@pytest.mark.parametrize("verb", VERBS)
def test_task_claim_prints_target_that_fences_stale_worker(verb):
    queue = MemoryQueue(clock=(clock := ManualClock()))
    run(queue, "task put s 1 --id s1")
    stale = run(queue, "task claim s --lease 1s -o id").out
    clock.jump(2_000)
    current = run(queue, "task claim s --lease 5m -o id").out
    assert run(queue, f"task {verb} {stale}").code == CONFLICT
    assert run(queue, f"task {verb} {current}").code == OK


def test_task_renew_prints_target_with_new_version(queue):
    run(queue, "task put s 1 --id s1")
    run(queue, "task claim s")
    assert run(queue, "task renew s1@1 -o id").out == "s1@2\n"
    assert run(queue, "task release s1@2 -o id").out == "s1\n"


@pytest.mark.parametrize("id_", ["s1", "order@7"])
def test_get_and_task_done_accept_output_of_task_claim(queue, id_):
    run(queue, f"task put s 42 --id {id_}")
    target = run(queue, "task claim s -o id").out
    assert target == f"{id_}@1\n"
    assert [run(queue, f"get {name} --value").out for name in (target, id_)] == ["42\n"] * 2
    assert run(queue, f"task done {target}").code == OK


def test_get_tells_id_with_version_from_id_that_looks_like_it(queue):
    for value, id_ in enumerate(["a", "a@1", "a@2"]):
        run(queue, f"task put {id_} {value} --id {id_}")
    assert run(queue, "task claim a -o id").out == "a@1\n"
    assert run(queue, "get a@1 a@1@0 a@2@0 a@3 --value").out.split() == ["0", "1", "2", "0"]
    assert run(queue, "get a@2").code == 2
    assert run(queue, "task done a@1").code == 0
    assert run(queue, "get a@1 --value").out == "1\n"


@pytest.mark.parametrize("verb", VERBS)
def test_task_help_has_no_example_with_bare_id(queue, verb):
    targets = re.findall(rf"raftq task {verb} (\w\S*)", run(queue, f"task {verb} --help").out)
    assert targets
    assert all(re.fullmatch(r"\w+@\d+", target) for target in targets), targets
