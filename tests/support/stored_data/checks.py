"""Check that a node has what a release has recorded, and that the recorded work can be finished."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeAlias

import pytest

import raftq
from raftq_cluster.core.rules import NEWEST
from tests.support.processes.cluster import until
from tests.support.processes.node import COMMAND_S, NodeProcess
from tests.support.stored_data import shop
from tests.support.stored_data.contents import (
    TASKQ_PATH,
    TOKEN,
    TOKEN_NAME,
    Contents,
    call_sqs,
    read_contents,
    send,
    send_sqs_message,
)
from tests.support.stored_data.recordings import BEGIN_MS, HOUR_MS, clock_at

# By then, all delays and snoozes have ended, and each schedule has become due once.
FINISH_MS: Final = BEGIN_MS + 13 * HOUR_MS
_Results: TypeAlias = dict[tuple[Any, str], object]  # by function and key
RESULTS: Final[_Results] = {
    (shop.mail, "done"): "sent to ada",
    (shop.summarize, "blocked"): "sent to ada, sent to bob",
    (shop.deliver, "retrying"): "parcel retrying",
    (shop.deliver_once, "dead"): "parcel dead",
    (shop.label, "running"): "label running from page 1",
    (shop.index, "page-1"): "label page-1",
    (shop.order, "done"): ["receipt done", "done", "ada"],
    (shop.order, "signalled"): ["receipt signalled", "signalled", "ada"],
    (shop.order, "waiting"): ["receipt waiting", "waiting", "bob"],
    (shop.trial, "sleeping"): ["sleeping is declined", "same token: True"],
    (shop.invoice, "hashed"): "total 110.00, 220.00 for two",
    (shop.shipment, "failed"): "parcel failed",
    (shop.shipment, "forked"): "parcel forked",
    (shop.labelling, "in-step"): "label in-step",
    (shop.bulk, "parent"): ["sent to parent 1", "sent to parent 2", "parcel parent child"],
    (shop.bulk, "failed-parent"): [
        "sent to failed-parent 1",
        "sent to failed-parent 2",
        "parcel failed-parent child",
    ],
    (shop.show, "restarted"): "sold out",
}
_ORDERS: Final = ("done", "signalled", "waiting", "cancelling", "unpaid")
_SHIPMENTS: Final = ("failed", "forked", "parent child", "failed-parent child")
# All calls, from the beginning of the recording until the work has ended.
RUNS: Final = (
    *(f"charge {it}" for it in (*_ORDERS, *_SHIPMENTS, "in-step")),
    *(f"describe {it}" for it in _ORDERS),
    *(f"ship {it}" for it in (*_SHIPMENTS, "retrying", "dead")),
    *(f"print_label {it}" for it in ("running", "page-1", "page-2", "in-step")),
    *(f"mail {it}" for it in ("ada", "bob", "first", "second", "unkept", "sleeping welcome")),
    *(f"mail {it} {number}" for it in ("parent", "failed-parent") for number in (1, 2)),
    "refund receipt cancelling", "refund receipt unpaid", "summarize", "poll snoozed", "report custom",
    "add_up", "print_total",
    "report daily", "report daily",  # one was triggered, and one is due
)  # fmt: skip
RUNS_OF_FORMAT_2: Final = (
    "grant_points delivered",
    "grant_points undelivered",
    "call_partner held",
    "mail final",
)


class Expected(NamedTuple):
    """What the release has read from its own files, and the calls that had succeeded when it wrote them."""

    contents: Contents
    runs: list[str]

    @classmethod
    def read(cls, path: Path) -> "Expected":
        contents = json.loads(path.read_text())
        return cls(contents, contents.pop("runs"))


def client_of(node: NodeProcess) -> raftq.Client:
    credentials = raftq.Credentials(token=TOKEN)
    return raftq.Client(
        node.text_url, credentials=credentials, claimant="recorder", timeout=COMMAND_S
    )


def check_contents(node: NodeProcess, expected: Contents, omit: tuple[str, ...]) -> None:
    actual = read_contents(node.http_url)
    # This record is made again from its log entry, whose token releases before 0.3.0 stored, but did not show.
    if (name := "history ended-in-log") in actual and name in expected:
        (old,), (new,) = expected[name]["records"], actual[name]["records"]
        if "token" not in old:
            assert new.pop("token", TOKEN_NAME) == TOKEN_NAME
    names = sorted(name for name in expected | actual if not name.startswith(omit))
    differences = [
        f"{name}\n  was {expected.get(name)}\n  is  {actual.get(name)}"
        for name in names
        if expected.get(name) != actual.get(name)
    ]
    assert not differences, "\n".join(differences)


def check_upgrade(node: NodeProcess, expected: Expected, omit: tuple[str, ...] = ()) -> None:
    """Compare the contents before and after finalizing. Then restart the node at a later time, and use its data."""
    check_contents(node, expected.contents, omit)
    with client_of(node) as client:
        client.cluster.upgrade()
        assert client.cluster.status().log_format == NEWEST
        check_contents(node, expected.contents, omit)
        check_guards(client, node.http_url)
        _release_leases(client)
    assert node.stop() == 0
    node.run_with(clock_at(FINISH_MS))
    with client_of(node.start()) as client:
        check_work_finishes(client, expected.runs)
        check_messages(node.http_url)


def check_guards(client: raftq.Client, url: str) -> None:
    """Check the stored state that no listing shows, by the requests that it prevents."""
    client.put("/plain/once", 1, idempotency_key="once")
    assert len(client.tasks("/plain/once")) == 1
    assert client.put("/plain/a", key="k").id == "bytes"
    assert client.claim("/limited/a", "/limited/b") == []
    with pytest.raises(raftq.DependencyError):
        client.modify(doc_inserts=[raftq.DocInsert("/docs", "empty", 1)], claimant="other")
    send_sqs_message(url, "hello")
    assert len(client.tasks("/sqs/orders.fifo")) == 1
    _, serial, *_ = send(url, TASKQ_PATH, 2).split()
    assert int(serial) > 1  # a restored database skips some numbers


def _release_leases(client: raftq.Client) -> None:
    """Release each claimed task as its claimant. After a restart, its lease would last for another 30 seconds."""
    for queue in client.queues():
        for task in client.tasks(queue.name, state="claimed") if queue.claimed else ():
            client.modify(changes=[task.change(delay=0)], claimant=task.claimant)


@contextmanager
def _working(client: raftq.Client) -> Iterator[None]:
    shop.RUNS.clear()
    shop.app.client = client
    worker = shop.app.worker()
    thread = threading.Thread(target=worker.run)
    thread.start()
    try:
        yield
    finally:
        worker.stop()
        thread.join()


def check_work_finishes(client: raftq.Client, earlier_runs: list[str]) -> None:
    """Let a worker finish all stored jobs and workflows. Each call must succeed exactly once, in either version."""
    runs = list(RUNS)
    if "grant_points delivered" in earlier_runs:
        runs += RUNS_OF_FORMAT_2
        client.configure("/shop/raftq-topics/paid", paused=None)
    if "mail streamed" in earlier_runs:  # the recording has log format 3
        runs.append("mail streamed")
    if client.tasks("/shop/mail", key="sql"):
        runs.append("mail sql")
    with _working(client):
        shop.order.job("waiting").send("approved", "bob")
        show = shop.show.job("restarted")
        assert show.update(shop.reserve, 1, id="first") == 2  # the stored reply
        assert show.update(shop.reserve, 2, id="second") == 0
        for job in (
            shop.deliver_once.job("dead"),
            shop.shipment.job("failed"),
            shop.bulk.job("failed-parent"),
        ):
            job.requeue()
        assert {it: it[0].job(it[1]).result(timeout=COMMAND_S) for it in RESULTS} == RESULTS
        until(lambda: not _unfinished(client), "all jobs have ended")
    assert sorted(earlier_runs + shop.RUNS) == sorted(runs)
    assert {shop.order.job(key).status().state for key in ("cancelling", "unpaid")} == {"cancelled"}


def _unfinished(client: raftq.Client) -> list[str]:
    return [
        queue.name
        for queue in client.queues("/shop/")
        if queue.tasks and queue.role != "done" and "raftq-schedules" not in queue.name
    ]


def check_messages(url: str) -> None:
    """Check that the stored redrive policy moves the second SQS message to the first, in the dead-letter queue."""
    assert not call_sqs(url, "ReceiveMessage", "orders.fifo").get("Messages")
    reply = call_sqs(
        url, "ReceiveMessage", "dead.fifo", MessageAttributeNames=["All"], MaxNumberOfMessages=10
    )
    messages = [
        (it["Body"], it["MessageAttributes"]["kind"]["StringValue"]) for it in reply["Messages"]
    ]
    assert messages == [("poison", "order"), ("hello", "order")]
