"""An unmodified Celery application runs on raftq: Celery's own worker and clients, over a real node."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from importlib import reload
from pathlib import Path
from types import ModuleType

import pytest
from celery import Celery, chain, chord, group
from celery.contrib.migrate import migrate_tasks
from celery.exceptions import TaskRevokedError
from celery.result import AsyncResult
from kombu import Connection
from tests.support.apps.celery_worker import CeleryWorker
from tests.support.processes.cluster import until
from tests.support.processes.node import REPOSITORY, NodeProcess
from tests.support.processes.shards import PLACES, asked_process

import raftq

pytestmark = [pytest.mark.slow]

SOON_S = 60


@pytest.fixture(scope="module", params=PLACES)
def node(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[NodeProcess]:
    with asked_process(tmp_path_factory.mktemp("celery"), request.param) as node:
        yield node


@pytest.fixture(scope="module")
def client(node: NodeProcess) -> Iterator[raftq.Client]:
    with raftq.Client(node.text_url) as client:
        yield client


@pytest.fixture(scope="module")
def worker(node: NodeProcess, tmp_path_factory: pytest.TempPathFactory) -> Iterator[CeleryWorker]:
    folder = tmp_path_factory.mktemp("worker")
    with CeleryWorker(node.text_url, folder, "main", "--concurrency", "2", "-E") as worker:
        yield worker
        worker.terminate()
        assert worker.wait() == 0


@pytest.fixture(scope="module")
def shop(node: NodeProcess) -> Iterator[ModuleType]:
    os.environ["SHOP_URL"] = node.text_url
    from tests.support.apps import celery_shop

    yield reload(celery_shop)  # one process may come back to these tests, with another node
    del os.environ["SHOP_URL"]


@pytest.fixture(autouse=True)
def _empty_queue(client: raftq.Client) -> None:
    """A worker acknowledges a task after it has stored the result, so the previous test's task can still be there."""
    until(lambda: not client.tasks("/celery/celery"), "the earlier tasks are deleted")


def wait_for_runs(client: raftq.Client, count: int = 1) -> set[str]:
    """Wait until tasks have said that they run, and give their names."""
    names: set[str] = set()
    while len(names) < count:
        for task in client.claim("/runs", wait=SOON_S):
            client.delete(task)
            names.add(task.value)
    return names


def test_celery_returns_results_of_retries_chains_groups_and_chords(
    shop: ModuleType, worker: CeleryWorker
) -> None:
    add, total = shop.add, shop.total
    header = [
        add.s(1, 1) | group(add.s(1), add.s(2)),
        chord([add.s(1, 2), add.s(3, 4)], total.s()),
        add.s(2, 3) | add.s(6),
    ]
    sent = {
        "retried": (shop.third_time.delay(), 2),
        "later": (add.apply_async((1, 2), countdown=0.2), 3),
        "chain": (chain(add.s(1, 2), add.s(3), add.s(4)).delay(), 10),
        "group": (group(add.s(n, n) for n in range(5)).delay(), [0, 2, 4, 6, 8]),
        "chord": (chord([add.s(n, 0) for n in range(20)], total.s()).delay(), 190),
        "nested": (chord([group(add.s(1, 1), add.s(2, 2)), add.s(3, 3)], total.s()).delay(), 12),
        "nested canvas": (chord(header, shop.echo.s()).delay(), [[3, 4], 10, 11]),
    }
    got = {name: result.get(timeout=SOON_S) for name, (result, _) in sent.items()}
    assert got == {name: expected for name, (_, expected) in sent.items()}
    with pytest.raises(LookupError, match="there is none"):
        shop.fail.delay().get(timeout=SOON_S)
    with pytest.raises(LookupError, match="there is none"):  # the group after it never runs
        (shop.fail.si() | group(add.si(1, 1), add.si(2, 2))).delay().get(timeout=SOON_S)


def test_celery_carries_messages_and_results_of_megabytes(
    shop: ModuleType, worker: CeleryWorker
) -> None:
    text, length, size = shop.text, shop.length, 2_000_000
    sent = {
        "chord": (chord([text.s(50_000) for _ in range(30)])(length.s()), 30),
        "escaped twice": (length.delay("я" * 200_000), 200_000),
        "argument and result": (shop.echo.delay("x" * size), "x" * size),
        "ignored result": ((text.s(size).set(ignore_result=True) | length.s()).delay(), size),
    }
    for name, (result, expected) in sent.items():
        assert result.get(timeout=SOON_S) == expected, name


def test_celery_works_with_two_settings_from_guide(node: NodeProcess, worker: CeleryWorker) -> None:
    guide = (REPOSITORY / "docs" / "migrating.md").read_text("utf-8")
    example = re.findall(r"^```python\n(.*?)^```", guide, re.MULTILINE | re.DOTALL)[0]
    settings: dict[str, str] = {}
    exec(example.replace("n1:7979,n2:7979,n3:7979", node.facts["text"]), {}, settings)
    assert list(settings) == ["broker_url", "result_backend"]
    app = Celery("guide", set_as_current=False)
    app.conf.update(settings)
    assert app.send_task("tests.support.apps.celery_shop.add", (1, 2)).get(timeout=SOON_S) == 3


def test_celery_busy_worker_responds_and_task_can_be_terminated(
    shop: ModuleType, worker: CeleryWorker, client: raftq.Client
) -> None:
    running = {name: shop.stay.delay(name) for name in ("one", "two")}
    assert wait_for_runs(client, 2) == {"one", "two"}
    control = shop.app.control
    assert control.ping([worker.name], timeout=SOON_S) == [{worker.name: {"ok": "pong"}}]
    (active,) = control.inspect([worker.name], timeout=SOON_S).active().values()
    assert {task["id"] for task in active} == {result.id for result in running.values()}

    control.revoke(running["one"].id, terminate=True)
    with pytest.raises(TaskRevokedError):
        running["one"].get(timeout=SOON_S)
    client.put("/gates/two")
    assert running["two"].get(timeout=SOON_S) == "two"


def test_celery_worker_keeps_task_beyond_lease(
    shop: ModuleType, worker: CeleryWorker, client: raftq.Client
) -> None:
    # With this rate, a worker that stands still for longer than the lease does not get the task a second time.
    client.configure("/celery/celery", max_lease="1s", rate="1/h")
    result = shop.stay.delay("long")
    assert wait_for_runs(client) == {"long"}
    (task,) = client.tasks("/celery/celery")
    first_end = task.at
    until(lambda: client.task(task.id).at > first_end + 1_000, "the first lease is long over")
    assert client.task(task.id).claims == 1
    client.put("/gates/long")
    assert result.get(timeout=SOON_S) == "long"
    assert client.wait_empty("/celery/celery", timeout=SOON_S)
    client.configure("/celery/celery")


def test_celery_chord_tolerates_duplicate_part(
    shop: ModuleType, worker: CeleryWorker, client: raftq.Client
) -> None:
    client.configure("/celery/celery", paused=True)
    result = chord([shop.add.s(1, 2), shop.add.s(3, 4)], shop.total.s()).delay()
    parts = client.tasks("/celery/celery")
    client.put_many(raftq.Insert("/celery/celery", part.value) for part in parts * 2)
    client.configure("/celery/celery")
    assert result.get(timeout=SOON_S) == 10
    assert client.wait_empty("/celery/celery", timeout=SOON_S)
    bodies = worker.log().count(f"Task tests.support.apps.celery_shop.total[{result.id}] received")
    assert bodies == 1


def test_celery_dead_letters_rejected_and_unknown_tasks(
    shop: ModuleType, worker: CeleryWorker, client: raftq.Client
) -> None:
    sent = {shop.refuse.delay().id, shop.app.send_task("nobody.knows").id}
    until(lambda: len(client.tasks("/celery/celery/err")) == 2, "the tasks are set aside")
    aside = client.tasks("/celery/celery/err")
    assert {task.value["headers"]["id"] for task in aside} == sent
    assert {task.err for task in aside} == {"rejected by the worker"}


def test_celery_eta_tasks_wait_in_cluster_and_can_be_purged(
    shop: ModuleType, worker: CeleryWorker, client: raftq.Client
) -> None:
    shop.add.apply_async((1, 2), countdown=3_600)
    (queue,) = client.queues(exact="/celery/celery")
    assert (queue.delayed, queue.claimed) == (1, 0)
    assert shop.app.control.purge() == 1


def test_celery_migrate_moves_waiting_tasks_once(node: NodeProcess, client: raftq.Client) -> None:
    old, new = (f"{node.text_url}/{path}" for path in ("old", "new"))
    app = Celery("old", broker=old, set_as_current=False)
    for number in range(3):
        app.send_task("add", (number,), countdown=number * 3_600)

    def moves_any() -> bool:
        with Connection(old) as source, Connection(new) as destination:
            state = migrate_tasks(source, destination, app=app, timeout=0.5, ack_messages=True)
            return bool(state.count)

    until(moves_any, "the task has come within the timeout of a run")
    assert not moves_any()
    (queue,) = client.queues(prefix="/new")
    assert (queue.ready, queue.delayed) == (1, 0)


def test_celery_events_report_worker_activity(shop: ModuleType, worker: CeleryWorker) -> None:
    seen: list[str] = []
    with shop.app.connection() as connection:
        receiver = shop.app.events.Receiver(
            connection, handlers={"*": lambda event: seen.append(event["type"])}
        )
        sent: list[AsyncResult] = []
        for _ in receiver.itercapture(limit=None, timeout=SOON_S, wakeup=True):
            sent = sent or [shop.add.delay(1, 2)]
            if "task-succeeded" in seen:
                break
    assert "task-succeeded" in seen


def test_celery_task_of_killed_worker_goes_to_another(
    shop: ModuleType, worker: CeleryWorker, client: raftq.Client, node: NodeProcess, tmp_path: Path
) -> None:
    flags = ("--queues", "doomed", "--pool", "threads", "--concurrency", "1")
    with CeleryWorker(node.text_url, tmp_path, "doomed", *flags, lease_ms=1_500) as doomed:
        result = shop.stay.apply_async(("doomed",), queue="doomed")
        assert wait_for_runs(client) == {"doomed"}
        doomed.kill()
    shop.app.control.add_consumer("doomed", destination=[worker.name])
    assert wait_for_runs(client) == {"doomed"}
    client.put("/gates/doomed")
    assert result.get(timeout=SOON_S) == "doomed"
    shop.app.control.cancel_consumer("doomed", destination=[worker.name])


def test_celery_gevent_worker_sends_tasks_and_knows_earlier_revocations(
    shop: ModuleType, node: NodeProcess, tmp_path: Path
) -> None:
    revoked = shop.add.apply_async((1, 2), queue="green")
    revoked.revoke()
    flags = ("--queues", "green", "--pool", "gevent", "--without-mingle")
    with CeleryWorker(node.text_url, tmp_path, "green", *flags) as green:
        steps = shop.add.s(1, 2).set(queue="green") | shop.add.s(4).set(queue="green")
        assert steps.delay().get(timeout=SOON_S) == 7
        assert "Discarding revoked task" in green.log()


THEN = """
from gevent import monkey; monkey.patch_all()
import celery, queue, sys
app, called = celery.Celery(broker=sys.argv[1], backend=sys.argv[1]), queue.Queue()
add = app.signature("tests.support.apps.celery_shop.add", (1, 2))
add.delay().then(lambda _: 1 / 0)
add.delay().then(lambda result: called.put(result.get()))
assert called.get(timeout=float(sys.argv[2])) == 3
both = celery.group(add.clone(), add.clone())()
both.then(lambda _: called.put(both.get()))
assert called.get(timeout=float(sys.argv[2])) == [3, 3]
"""


def test_celery_then_calls_back_in_background_under_gevent(
    node: NodeProcess, worker: CeleryWorker
) -> None:
    subprocess.run([sys.executable, "-c", THEN, node.text_url, str(SOON_S)], check=True)


def test_celery_warm_shutdown_finishes_task_and_starts_no_other(
    shop: ModuleType, client: raftq.Client, node: NodeProcess, tmp_path: Path
) -> None:
    flags = ("--queues", "closing", "--concurrency", "1")
    with CeleryWorker(node.text_url, tmp_path, "closing", *flags) as closing:
        result = shop.stay.apply_async(("last",), queue="closing")
        assert wait_for_runs(client) == {"last"}
        for _ in range(5):
            shop.note.apply_async(("never",), queue="closing")
        until(lambda: client.queues(exact="/celery/closing")[0].claimed == 4, "it has prefetched")
        closing.terminate()
        until(lambda: "Warm shutdown" in closing.log(), "it stops")
        client.put("/gates/last")
        assert closing.wait() == 0
    assert result.get(timeout=SOON_S) == "last"
    (left,) = client.queues(exact="/celery/closing")
    assert (left.ready, left.claimed) == (5, 0)
    assert client.claim("/runs") == []


def test_celery_worker_survives_malformed_messages(
    shop: ModuleType, worker: CeleryWorker, client: raftq.Client
) -> None:
    """Each field of a real message gets values of wrong types.

    What Celery cannot run is in the dead-letter queue then.
    """
    shop.add.apply_async((1, 2), queue="model")
    (model,) = client.claim("/celery/model")
    client.delete(model)
    odd = [
        model.value | {field: model.value[field] | {name: wrong}}
        for field in ("headers", "properties")
        for name in model.value[field]
        for wrong in (5, "x", ["x"], {"a": 1})
    ]
    odd += [model.value | {field: wrong} for field in model.value for wrong in (None, 5, "x", [])]
    client.put_many([raftq.Insert("/celery/celery", value) for value in odd])
    assert shop.add.delay(1, 2).get(timeout=SOON_S) == 3
    until(lambda: client.tasks("/celery/celery") == [], "all messages are settled")
    moved = client.tasks("/celery/celery/err", limit=1_000)
    assert len(moved) > len(odd) / 3
    assert all(task.err for task in moved)
