"""The command line follows the manual's table of what each action does to a job in each state."""

import pytest
from tests.support.client.job_model import DEAD, FINISHED, RETRY, TABLE
from tests.support.client.raftq_command import Opened, invoke

from raftq import Client, Insert, Task

QUEUE = "/shop/mail"
COMMANDS = {
    "enqueue": ["put", QUEUE, "{}", "--task-key", "k"],
    "rerun": ["put", QUEUE, "{}", "--task-key", "k", "--rerun"],
    "cancel": ["cancel", "job"],
    "requeue": ["requeue", "job"],
    "delete": ["rm", "job"],
}


def job_in_state(client: Client, state: str) -> Task:
    client.put("/shop/other", id="other")
    after, delay = ["other"] * (state == "blocked"), "1h" if state == "scheduled" else None
    client.modify(inserts=[Insert(QUEUE, {}, id="job", key="k", after=after, delay=delay)])
    for held in [] if state == "ready" else client.claim(QUEUE):
        changes = {
            "running": held.change(),
            RETRY: held.change(delay="1h", attempt=1, err="boom"),
            DEAD: held.change(queue=f"{QUEUE}/err", delay=0, attempt=1, err="boom"),
            "cancelled": held.change(delay=0, cancel="why"),
            FINISHED: held.change(queue=f"{QUEUE}/done/gc=0", delay="1h"),
        }
        client.modify(changes=[changes[state]])
    return client.task("job")


@pytest.mark.parametrize(("state", "action"), [cell for cell in TABLE if cell[1] in COMMANDS])
def test_command_has_the_effect_in_the_table(queue, state, action):
    with queue.client("worker") as client:
        before = job_in_state(client, state)
        invoke(Opened(queue), *COMMANDS[action])
        latest = [task.id for task in client.tasks(QUEUE, key="k")]
        (after,) = client.tasks(id="job") or [None]
        if after is None:
            effect = "replaced" if latest else "deleted"
        elif after == before:
            effect = "nothing"
        else:
            effect = "followed" if latest != ["job"] else after.state
    expected = TABLE[state, action]
    assert effect == {"refused": "nothing", "ready": "waiting"}.get(expected, expected)
