"""Store one thing of every kind, with the public interfaces of the release that is recorded.

The arguments are a stage, the node's HTTP URL, and the DSN of its database or "". The stage ``snapshot`` ends with an
erasure, which makes the node write a snapshot. What the stage ``log`` stores is only in the log after it. The program
prints the calls that have succeeded, and exits as a crashed worker does.
"""

import json
import os
import sys
import threading
import traceback
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import psycopg

import raftq
from tests.support.processes.cluster import until
from tests.support.stored_data import shop
from tests.support.stored_data.clocked_raftqd import move_clock
from tests.support.stored_data.contents import TASKQ_PATH, call, call_sqs, send, send_sqs_message
from tests.support.stored_data.recordings import QUOTA_BYTES

LEASE: Final = "6h"
HAS_FORMAT_2: Final = hasattr(shop, "paid")
HAS_FORMAT_3: Final = hasattr(raftq.Task, "pruned")
# More than a node keeps in memory, so that it moves all older values to disk.
BALLAST_BYTES: Final = 12 << 20
LARGE_BYTES: Final = 3 << 19  # goes through the log in parts


def store_tasks(client: raftq.Client) -> None:
    client.configure("/plain/*", order="priority", history="30d")
    client.put("/plain/a", {"text": "żółw 🐢", "n": [1, 2.5, None]}, id="ready", priority=3)
    client.put("/plain/a", b"\x00\xff", id="bytes", key="k", headers={"trace": "1"}, group="acme")
    client.modify(
        inserts=[
            raftq.Insert("/plain/a", 1, id="delayed", delay="12h", expires="7d", keep="7d"),
            raftq.Insert("/plain/a", 2, id="blocked", after=["delayed"], after_needs="success"),
            raftq.Insert("/plain/a", 3, id="overdue", at=client.time() - 3_600_000, expires="7d"),
        ]
    )
    client.put("/plain/large", "snapshot" * (LARGE_BYTES // 8), id="large-in-file")
    client.put("/plain/once", 1, idempotency_key="once")
    for id_ in ("claimed", "retrying", "dead", "deleted", "erased"):
        client.put("/plain/b", id_, id=id_)
    tasks = {task.id: task for task in client.claim("/plain/b", limit=5, lease=LEASE)}
    client.modify(
        changes=[tasks["retrying"].change(delay="12h", attempt=1, err="try again", max_batch=2)]
    )
    client.put("/plain/d", 1, id="abandoned")
    client.claim("/plain/d", lease="1s")
    assert client.claim("/plain/d", lease=LEASE, wait="1m")
    client.dead_letter(tasks["dead"], "gave up")
    client.delete(tasks["deleted"], tasks["erased"])


def store_limits(client: raftq.Client) -> None:
    client.configure(
        "/limited/*", order="fifo", max_running=5, max_running_per_group=2, rate_per_group="1/h",
        burst=1, max_tasks=100, max_expired_leases=3, lease="1m", min_lease="1s", max_lease="1d",
    )  # fmt: skip
    client.configure(
        "/limited/idle", paused=True, batch_size=4, batch_wait="1s", batch_per_group=True
    )
    client.groups.configure("/limited/a", "acme", max_running=1, rate="1/h")
    client.groups.pause("/limited/a", "unpaid", reason="an invoice is open")
    for group in ("acme", "globex", "unpaid"):
        client.put("/limited/a", 1, id=f"{group}-1", group=group)
    client.put("/limited/a", 2, id="acme-2", group="acme")
    tasks = {task.id: task for task in client.claim("/limited/a", limit=2, lease=LEASE)}
    client.delete(tasks["globex-1"])
    client.configure("/limited/b", rate="1/h")
    client.put_many([raftq.Insert("/limited/b", 1, id=id_) for id_ in ("started", "throttled")])
    client.claim("/limited/b", lease=LEASE)


def store_docs(client: raftq.Client) -> None:
    client.modify(
        doc_inserts=[
            raftq.DocInsert("/docs", "free", {"n": 1}, secondary_key="s", id="json"),
            raftq.DocInsert("/docs", "locked", b"\xff", id="bytes"),
        ]
    )
    client.docs.claim(("/docs", "locked"), ("/docs", "empty"), lease=LEASE)


def store_sqs_queues(url: str) -> None:
    policy = {
        "deadLetterTargetArn": "arn:aws:sqs:us-east-1:000000000000:dead.fifo",
        "maxReceiveCount": 1,
    }
    call_sqs(url, "CreateQueue", QueueName="dead.fifo", Attributes={"FifoQueue": "true"})
    attributes = {
        "FifoQueue": "true",
        "MessageRetentionPeriod": "604800",
        "RedrivePolicy": json.dumps(policy),
    }
    call_sqs(url, "CreateQueue", QueueName="orders.fifo", Attributes=attributes, tags={"a": "b"})
    for body in ("poison", "hello"):
        send_sqs_message(url, body)
    for seconds in (
        0,
        6 * 3_600,
    ):  # the second call moves the first message to the dead-letter queue
        call_sqs(url, "ReceiveMessage", "orders.fifo", VisibilityTimeout=seconds, WaitTimeSeconds=5)


def reach(state: str, job: raftq.Job[Any]) -> None:
    until(lambda: job.status().state == state, f"{job} is {state}")


def snooze(job: raftq.Job[Any]) -> None:
    until(lambda: shop.app.client.task(job.id).version > 1, f"{job} has snoozed")


def run_jobs() -> None:
    reach("finished", shop.mail.options(key="done").enqueue("ada"))
    reach("retrying", shop.deliver.options(key="retrying").enqueue("retrying"))
    reach("failed", shop.deliver_once.options(key="dead").enqueue("dead"))
    snooze(shop.poll.options(key="snoozed", group="acme").enqueue("snoozed"))
    running = shop.label.options(key="running").enqueue("running")
    until(lambda: running.status().progress is not None, "the progress is stored")
    for job in [shop.index.options(key=page).enqueue(page) for page in ("page-1", "page-2")]:
        reach("running", job)
    shop.mail.options(key="cancelled", delay="1h").enqueue("nobody").cancel()
    reach("finished", shop.mail.options(key="replaced").enqueue("first"))


def run_workflows() -> None:
    for key in ("signalled", "waiting", "cancelling", "unpaid", "done"):
        reach("suspended", shop.order.options(key=key).enqueue(key))
    shop.order.job("done").send("approved", "ada", wait="1m")
    reach("finished", shop.order.job("done"))
    shop.order.job("unpaid").cancel()
    reach("retrying", shop.order.job("unpaid"))
    reach("suspended", shop.trial.options(key="sleeping").enqueue("sleeping"))
    reach("suspended", shop.invoice.options(key="hashed").enqueue(100))
    reach("failed", shop.shipment.options(key="failed").enqueue("failed", 1))
    reach("failed", shop.shipment.options(key="forked").enqueue("forked", 1))
    shop.labelling.options(key="in-step").enqueue("in-step")
    until(lambda: bool(shop.labelling.job("in-step").read().steps), "a step is stored")
    parent = shop.bulk.options(key="parent", group="acme").enqueue("parent", 2)
    until(lambda: bool(shop.shipment.list(state="retrying")), "the child retries")
    reach("suspended", parent)
    reach("failed", shop.bulk.options(key="failed-parent").enqueue("failed-parent", 1))
    shop.show.options(key="restarted").enqueue(3).update(shop.reserve, 1, id="first")
    reach("suspended", shop.show.job("restarted"))


def run_format_2() -> None:
    shop.paid.publish("delivered")
    until(lambda: "grant_points delivered" in shop.RUNS, "the subscriber has run")
    snooze(shop.call_partner.options(key="held").enqueue("held"))


def leave_waiting(client: raftq.Client) -> None:
    """Store the work that no worker has seen."""
    waiting = shop.mail.options(key="waiting", priority=2, group="acme").enqueue("bob")
    shop.summarize.options(key="blocked").enqueue(shop.mail.job("done"), waiting)
    shop.mail.options(key="replaced", replace=True, keep=0).enqueue("second")
    producer = raftq.App("/shop")  # its definition of the function has no ``keep``
    producer.client = client
    producer.job(name="mail")(lambda to: to).enqueue("unkept")
    shop.report.options(key="custom", group="acme").schedule(raftq.Schedule("12h"), "custom")
    shop.report.options(key="paused").schedule("0 6 * * *", "never")
    client.schedules.pause("/shop/report", "paused")
    client.schedules.trigger("/shop/report")
    shop.order.job("cancelling").cancel()
    shop.shipment.job("forked").fork()
    if HAS_FORMAT_2:
        client.configure("/shop/raftq-topics/paid", paused=True)
        shop.paid.publish("undelivered")
        for to in ("draft", "final"):
            shop.mail.options(key="debounced", replace=True, delay="1h", max_delay="2h").enqueue(to)


def run_format_3(client: raftq.Client) -> None:
    """Store a kept deletion, a held subscription, a retry policy, and a full prefix's leading run and pruned job."""
    client.configure("/plain/undo", undo="7d")
    client.put("/plain/undo", 1, id="deleted", delay="1d")
    client.delete_tasks(queue="/plain/undo")
    # A job that is cancelled while it runs stores its canceller.
    client.put_many([raftq.Insert("/stopping/a", 1, id="stopping", kind="job")])
    client.claim("/stopping/a", lease=LEASE)
    client.jobs.cancel(id="stopping")
    client.subscriptions.add("/held/raftq-topics/paid", "/held/mail", in_code=True)
    client.subscriptions.delete("/held/raftq-topics/paid", "/held/mail")
    client.configure("/retried/*", attempts=5, backoff="2s")
    client.put_many([
        raftq.Insert("/full/a", "x" * 1_000, id="pruned", kind="job", key="pruned", keep="7d"),
        raftq.Insert("/full/b", 1, id="leader", kind="job"),
    ])  # fmt: skip
    (kept,), (leader,) = (client.claim(queue, lease=LEASE) for queue in ("/full/a", "/full/b"))
    follow_up = raftq.Insert("/full/b", "x" * (QUOTA_BYTES * 11 // 8), id="leading", kind="job")
    client.modify(deletes=[leader], inserts=[follow_up])
    client.modify(
        changes=[raftq.Change(id=kept.id, version=kept.version, complete=True, result={"value": 7})]
    )


def store_budgets(client: raftq.Client) -> None:
    """Store a budget with a long rate and a plan, its debts, a waiting task with a cost, and a corrected estimate."""
    client.configure("/llm/tokens", shared=True, unit="tokens", rate="1000000/h")
    client.groups.configure("/llm/tokens", "acme", rate="2000000/h")
    client.configure("/llm/big", shared=True, budgets=["/llm/tokens"])
    client.configure("/llm/ask", uses="/llm/big", order="fifo")
    client.put_many([
        raftq.Insert("/llm/ask", 1, id=id_, group="acme", cost={"tokens": 1_200}) for id_ in ("charged", "in-debt")
    ])  # fmt: skip
    (task,) = client.claim("/llm/ask", lease=LEASE)
    client.modify(deletes=[task.delete(cost={"tokens": 10**9})])


def change_members(client: raftq.Client, banned: str) -> None:
    if client.cluster.status().backend == "raft":
        client.cluster.ban_member(banned)


def run_application() -> None:
    """Run the jobs and workflows until each is in the state that it stands for. Some keep running."""
    worker = shop.app.worker(lease=LEASE, concurrency=16)
    threading.Thread(target=worker.run, daemon=True).start()
    run_jobs()
    run_workflows()
    if HAS_FORMAT_2:
        run_format_2()
    if HAS_FORMAT_3:
        shop.notify.enqueue("streamed").result()
    worker.stop_when_done()
    until(lambda: worker.state == "draining", "the worker has stopped claiming")


def before_snapshot(client: raftq.Client, url: str) -> None:
    change_members(client, "n2")
    run_application()
    store_tasks(client)
    store_limits(client)
    if HAS_FORMAT_3:
        run_format_3(client)
        store_budgets(client)
    store_docs(client)
    store_sqs_queues(url)
    send(url, TASKQ_PATH, 1)
    leave_waiting(client)
    ballast = client.put("/ballast", bytes(BALLAST_BYTES))
    threading.Event().wait(3)  # no reply says that values have moved to disk
    client.delete(ballast)
    assert client.history.delete(queue="/plain/b", id="erased") == 1


def after_snapshot(client: raftq.Client, url: str) -> None:
    change_members(client, "n3")
    client.put("/plain/large", "log" * (LARGE_BYTES // 3), id="large-in-log")
    client.put("/plain/c", "ended in the log", id="ended-in-log")
    client.delete(*client.claim("/plain/c"))
    client.configure("/plain/c", max_running=1)
    client.modify(doc_changes=[client.docs.list("/docs", key="free")[0].change(value={"n": 2})])
    signalled = client.tasks("/shop/order", key="signalled")[0]
    guard = {"version": signalled.version} if HAS_FORMAT_2 else {}
    signal = {"name": "approved", "value": "ada", "by": "ada", "signal_id": "click"}
    call(url, "/v1/workflows/signal", {"id": signalled.id, **signal, **guard})


def insert_by_sql(dsn: str, now_ms: int) -> None:
    """Insert a job that the node takes, and a task that it rejects."""
    with psycopg.connect(dsn) as connection:
        connection.execute("INSERT INTO raftq.permission VALUES ('web', '/shop/*')")
        connection.execute("SELECT raftq.insert('/plain/c', '1', task_group => %s)", ["\u0378"])
        at = datetime.fromtimestamp(now_ms / 1_000, UTC)  # the database has the real time
        job = shop.mail.options(key="sql", at=at, connection=connection).enqueue("sql")
    reach("waiting", job)


def hide_machine() -> None:
    """Keep this machine's name out of claimants, and its paths out of tracebacks."""
    format_frame = traceback.StackSummary.format_frame_summary

    def without_folder(summary: traceback.StackSummary, frame: Any, **options: Any) -> str:
        frame.filename = Path(frame.filename).name
        return format_frame(summary, frame, **options)

    patch.object(traceback.StackSummary, "format_frame_summary", without_folder).start()
    patch("socket.gethostname", lambda: "recorder").start()


def main(stage: str, url: str, dsn: str) -> None:
    move_clock()
    hide_machine()
    shop.OUTAGE.set()
    shop.app.client = client = raftq.Client(url, claimant="recorder", timeout=60)
    {"snapshot": before_snapshot, "log": after_snapshot}[stage](client, url)
    if dsn and stage == "log":
        insert_by_sql(dsn, client.time())
    json.dump(shop.RUNS, sys.stdout)
    sys.stdout.flush()
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
