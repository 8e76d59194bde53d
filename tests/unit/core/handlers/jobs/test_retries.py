"""A completion with ``retry`` follows the retry policy of its queue."""

from collections.abc import Iterator
from typing import Any

import pytest

from raftq import Change, Client, Insert, Task
from raftq.testing import ManualClock, MemoryQueue
from raftq.wire.names import MAX_ATTEMPT
from raftq.worker.outcomes.retry_policy import MAX_ATTEMPTS
from raftq_cluster.core import operations as op
from raftq_cluster.core.features import feature_refusal

QUEUE = "/photos/render"
HOUR_MS = 3_600_000


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def client(clock: ManualClock) -> Iterator[Client]:
    with MemoryQueue(clock=clock).client() as client:
        yield client


def put(client: Client, queue: str = QUEUE, **fields: Any) -> Task:
    return client.modify(inserts=[Insert(queue, **fields)]).inserted[0]


def fail_next(client: Client, queue: str = QUEUE) -> Task:
    (task,) = client.claim(queue, wait=0)
    return client.fail(task, "busy", retry=True)


@pytest.mark.parametrize(
    ("backoff", "attempt", "longest_ms"),
    [(None, 0, 1_000), ("2s", 3, 16_000), ("1s", 18, HOUR_MS), ("2h", 5, 2 * HOUR_MS), (0, 5, 0)],
)
def test_retry_doubles_the_backoff_up_to_an_hour(
    client: Client, backoff: Any, attempt: int, longest_ms: int
) -> None:
    client.configure("/photos/*", backoff=backoff)
    put(client, attempt=attempt)
    task = fail_next(client)
    assert (task.queue, task.attempt, task.err) == (QUEUE, attempt + 1, "busy")
    assert longest_ms // 2 <= task.at - task.modified <= longest_ms


def test_retry_spreads_the_tasks_that_fail_together(client: Client) -> None:
    for id_ in "abcd":
        put(client, id=id_)
    assert len({fail_next(client).at for _ in range(4)}) == 4


@pytest.mark.parametrize(("attempts", "earlier"), [(1, 0), (3, 2), (None, MAX_ATTEMPTS - 1)])
def test_retry_dead_letters_the_last_attempt(client: Client, attempts: Any, earlier: int) -> None:
    client.configure(QUEUE, attempts=attempts)
    put(client, attempt=earlier)
    task = fail_next(client)
    assert (task.queue, task.origin, task.attempt) == (f"{QUEUE}/err", QUEUE, earlier + 1)


def test_error_without_retry_is_permanent(client: Client) -> None:
    client.configure(QUEUE, attempts=5)
    put(client)
    (task,) = client.claim(QUEUE, wait=0)
    assert client.fail(task, "").queue == f"{QUEUE}/err"


def test_retry_delays_a_task_in_a_dead_letter_queue(client: Client) -> None:
    put(client, f"{QUEUE}/err", attempt=MAX_ATTEMPT)
    task = fail_next(client, f"{QUEUE}/err")
    assert (task.queue, task.attempt) == (f"{QUEUE}/err", MAX_ATTEMPT)
    assert task.at - task.modified >= HOUR_MS // 2


def test_retry_holds_back_its_strict_group(client: Client, clock: ManualClock) -> None:
    client.configure(QUEUE, order="strict")
    first, _ = [put(client, group="acme") for _ in range(2)]
    fail_next(client)
    assert client.claim(QUEUE, wait=0) == []
    clock.jump(1_000)
    assert [task.id for task in client.claim(QUEUE, wait=0)] == [first.id]


def test_retry_keeps_the_key_and_the_dependents(client: Client) -> None:
    first = put(client, key="k")
    dependent = put(client, "/photos/join", after=[first.id])
    fail_next(client)
    assert put(client, key="k").id == first.id
    assert list(client.task(dependent.id).after) == [first.id]


def test_retry_leaves_a_blocked_task_blocked(client: Client) -> None:
    first = put(client)
    blocked = put(client, after=[first.id])
    change = Change(id=blocked.id, version=blocked.version, err="busy", complete=True, retry=True)
    client.modify(changes=[change])
    assert list(client.task(blocked.id).after) == [first.id]


def test_renew_returns_the_task_with_its_progress(client: Client) -> None:
    put(client, job_header={"mine": 1})
    reply = client.renew(client.claim(QUEUE, wait=0), progress={"pct": 40})
    (task,) = reply.renewed
    assert (
        task.job_header == client.task(task.id).job_header == {"mine": 1, "progress": {"pct": 40}}
    )
    assert reply.dropped_progress == []
    client.delete(task)


@pytest.mark.parametrize(
    "operation",
    [
        op.Configure(None, "", QUEUE, op.Settings(attempts=5)),
        op.Configure(None, "", QUEUE, op.Settings(backoff_ms=0)),
        op.Modify(None, "", changes=[op.Change("t", 1, options=op.ChangeOptions(retries=True))]),
    ],
)
def test_retry_policy_needs_the_upgrade(operation: op.Operation) -> None:
    refused = feature_refusal(operation, 2)
    assert refused is not None
    assert "raftq cluster upgrade" in refused.detail
    assert feature_refusal(operation, 3) is None
