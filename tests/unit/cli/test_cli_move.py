"""``raftq move`` empties a queue into another one. Over the double of a cluster."""

import pytest
from tests.support.client.raftq_command import Opened, Ran, invoke

from raftq import App, Insert
from raftq.cli.invocation import Invocation
from raftq.testing import ManualClock, MemoryQueue
from raftq_cluster.service import service
from raftq_cluster.service.limits import Limits

SKIPPED = "1 task was skipped, because it is claimed\n"


def move(queue: MemoryQueue[ManualClock], *arguments: str) -> Ran:
    return invoke(Opened(queue), "move", *arguments)


@pytest.mark.slow
def test_move_moves_all_but_claimed_tasks(queue):
    with queue.client() as client:
        client.put_many(
            Insert("/old", number, delay=number % 2 * 5, priority=7) for number in range(1_200)
        )
        (held,) = client.claim("/old")
        ran = move(queue, "/old", "/new")
        assert (ran.code, ran.err) == (0, f"1199 tasks moved to /new\n{SKIPPED}")
        assert [task.id for task in client.tasks("/old")] == [held.id]
        moved = client.tasks("/new", limit=1_000)
        assert {task.priority for task in moved} == {7}
        assert {task.at - task.created for task in moved} == {0, 5_000}


def test_move_does_not_treat_retrying_task_as_failed(queue):
    with queue.client() as client:
        client.put("/old", 1)
        client.retry(*client.claim("/old"), delay=5, err="no route")
        assert move(queue, "/old", "/new").code == 0
        (task,) = client.tasks("/new")
        assert (task.attempt, task.origin, task.at - client.time()) == (1, "", 5_000)


@pytest.mark.parametrize(
    ("start", "verb"),
    [
        ("/old", ("move", "/old", "/new")),
        ("/old", ("rm", "--queue", "/old", "--yes")),
        ("/old/err", ("requeue", "/old/err", "--all")),
    ],
)
def test_bulk_commands_adapt_to_small_operation_limit(start, verb, monkeypatch):
    monkeypatch.setattr(service, "Limits", lambda: Limits(max_operations=3))
    queue = MemoryQueue(clock=ManualClock())
    with queue.client() as client:
        for number in range(10):
            client.put(start, number)
        assert invoke(Opened(queue), *verb).code == 0
        assert client.tasks(start) == []


@pytest.mark.parametrize("unclaimed", [0, 1])
@pytest.mark.parametrize(
    ("start", "command"),
    [
        ("/old", "move /old /new"),
        ("/old", "rm --queue /old --yes"),
        ("/old", "rm --queue /old --dry-run"),
        ("/old/err", "rm --queue /old/err --err boom --yes"),
        ("/old/err", "requeue /old --all"),
        ("/old/err", "cancel /old --state failed --yes"),
    ],
)
def test_bulk_commands_report_claimed_tasks_that_they_skip(queue, start, command, unclaimed):
    with queue.client() as client:
        client.put_many(Insert(start, err="boom") for _ in range(unclaimed + 1))
        (held,) = client.claim(start)
        ran = invoke(Opened(queue), *command.split())
        assert (ran.code, ran.err.count(SKIPPED)) == (0 if unclaimed else 4, 1)
        assert client.task(held.id).version == held.version


def test_rm_queue_aborts_if_tasks_arrive_during_confirmation(queue, monkeypatch):
    with queue.client() as client:
        client.put("/old", 1)
        monkeypatch.setattr(Invocation, "confirm", lambda *_: client.put("/old", 2))
        ran = invoke(Opened(queue), "rm", "--queue", "/old")
        assert (ran.code, len(client.tasks("/old"))) == (3, 2)
        assert "there are 2 such tasks now" in ran.err


def test_move_points_to_requeue_for_failed_tasks(queue):
    with queue.client() as client:
        client.put("/old", 1)
        client.dead_letter(*client.claim("/old"), err="no such user")
        ran = move(queue, "/old/err", "/new")
        assert ran.code == 2
        assert "raftq requeue /old/err --all --to /new" in ran.err


def test_move_does_nothing_for_empty_or_same_queue_or_dry_run(queue):
    with queue.client() as client:
        client.put("/old", 1)
        assert move(queue, "/old", "/old").code == 2
        assert move(queue, "/odl", "/new").code == 4
        ran = move(queue, "/old", "/new", "--dry-run")
        assert (ran.code, ran.err) == (
            0,
            "dry run, nothing was changed: 1 task would be moved to /new\n",
        )
        assert client.tasks("/new") == []


def test_move_transfers_job_to_renamed_function(queue):
    app = App("/shop", queue.client())

    @app.job
    def send_mail(to: str) -> None:
        del to

    send_email = app.job(name="send_email")(send_mail.function)
    job = send_mail.enqueue("ada")
    assert move(queue, send_mail.queue, send_email.queue).code == 0
    assert send_email.job(id=job.id).status().state == "waiting"
