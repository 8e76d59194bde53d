"""The advice after an unknown outcome can be followed."""

import re
import shlex

import pytest
from tests.support.client.raftq_command import Opened, invoke

import raftq
from raftq.errors import OutcomeUnknown
from raftq.testing import InMemoryApp

WITH_KEY = {
    "task put q 1": "modify",
    "task claim q": "claim",
    "rm t@0": "modify",
    "task fail t@0": "modify",
    "history --id ENDED --delete --yes": "delete_history",
    "doc put docs k 1": "modify",
    "schedules add /shop/order 2h": "set_schedule",
    "schedules trigger /shop/order k": "trigger_schedule",
    "rerun ENDED --yes": "rerun",
}
# These build their request from what they have read, so the retry of one that was applied is another request.
READ_FIRST = [
    "rm t", "task done t", "task release t", "task fail t@0 --retry-in 1m", "doc put docs k 1 --id d", "doc rm docs d",
]  # fmt: skip
WITHOUT_KEY = {
    "cancel t": "cancel",
    "requeue t": "requeue",
    "move q r": "move_tasks",
    "rm --queue q --yes": "delete_tasks",
    "queues pause q": "configure",
    "schedules pause /shop/order": "pause_schedule",
    "schedules rm /shop/order k": "delete_schedule",
    "cluster promote n2": "promote_member",
    "perfectqueue submit k /shop/order {}": "modify",
}


@pytest.fixture
def shop():
    app = raftq.App("/shop")

    @app.workflow
    def order(flow) -> None:
        flow.step(int)

    with InMemoryApp(app) as jobs:
        ended = order.enqueue().id
        jobs.advance()
        order.options(key="k").schedule("1h")
        jobs.queue.client().put("q", 1, id="t")
        invoke(Opened(jobs.queue), "doc", "put", "docs", "k", "0", "--id", "d")
        yield jobs.queue, ended


def lose_reply(queue, verb, words, *, is_applied):
    """Return the advice of a command whose request ``verb`` has an unknown outcome."""
    queue.fail_next(verb, OutcomeUnknown(idempotency_key="k"), after_applying=is_applied)
    ran = invoke(Opened(queue), *words)
    assert ran.code == 7
    return re.search(r"next: (.*)", ran.err)[1]


@pytest.mark.parametrize(("line", "verb"), WITH_KEY.items())
def test_command_with_a_key_is_repeated_without_effect(shop, line, verb):
    queue, ended = shop
    words = [*line.replace("ENDED", ended).split(), "--idempotency-key", "k"]
    advice = lose_reply(queue, verb, words, is_applied=True)
    assert advice.startswith("within four minutes, run the command again with --idempotency-key k")
    before = queue.client().queues(), queue.client().docs.list("docs")
    assert invoke(Opened(queue), *words).code == 0
    assert (queue.client().queues(), queue.client().docs.list("docs")) == before


@pytest.mark.parametrize("line", READ_FIRST)
def test_command_whose_retry_is_refused_says_how_to_check(shop, line):
    queue, _ = shop
    words = [*line.split(), "--idempotency-key", "k"]
    advice = lose_reply(queue, "modify", words, is_applied=True)
    assert invoke(Opened(queue), *words).code in (3, 4)
    check = re.search(r"if that is refused, .*: raftq (.*)\)", advice)[1]
    check = check.replace("ID", "t").replace("NAMESPACE", "docs")
    assert invoke(Opened(queue), *check.split()).code == 0


@pytest.mark.parametrize(("line", "verb"), WITHOUT_KEY.items())
def test_command_without_a_key_says_how_to_check(shop, line, verb):
    queue, _ = shop
    advice = lose_reply(queue, verb, line.split(), is_applied=False)
    check = advice.partition(": raftq ")[2].replace("ID", "t") or f"{line} --dry-run"
    assert "--idempotency-key" not in advice
    assert "raftq" in advice or advice.endswith("again with --dry-run")
    assert invoke(Opened(queue), *shlex.split(check)).code == 0
