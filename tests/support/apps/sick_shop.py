"""A shop in which everything is unhealthy in some way, and stays so while a test looks at it."""

from dataclasses import dataclass

import raftq
from raftq import Client, Insert
from tests.support.apps.web_shop import Shop
from tests.support.processes.cluster import until

app = raftq.App("/sick")
partner = app.limit("partner", max_running=2)
tokens = app.budget("tokens", unit="tokens", rate="1000/h")
llm = app.limit("llm", budgets=[tokens])
# The jobs of each function that are waiting, running, retrying and dead-lettered.
_SETTLED = {
    "receipt": (0, 0, 2, 3),
    "label": (2, 0, 0, 0),
    "ask": (1, 0, 0, 0),
    "report": (0, 0, 0, 1),
    "order": (0, 0, 1, 0),
    "refund": (0, 0, 0, 1),
}


@app.topic
def paid(order: int) -> None: ...


@app.job(on=paid)
def points(order: int) -> None: ...


@app.job(on=paid, backoff="1h")
def receipt(order: int) -> None:
    raise OSError("no mail server") if order % 2 else raftq.Reject("no address")


@app.job(uses=partner)
def label() -> None:
    raise raftq.Snooze("1h", reason="maintenance", scope="limit")


@app.job(uses=llm, cost=lambda: {"tokens": 9_000})
def ask() -> None: ...


@app.job(schedule="@yearly", attempts=1)
def report() -> None:
    raise KeyError("total")


async def charge() -> None:
    raise OSError("no bank")


@app.workflow(backoff="1h")
async def order(flow: raftq.AsyncFlow) -> None:
    await flow.options(backoff="1h").step(charge)


@app.workflow(attempts=1)
async def refund(flow: raftq.AsyncFlow) -> None:
    await flow.child(receipt, 0)


@dataclass
class Ids:
    """The ids of the tasks that are not jobs of the app."""

    without_error: str
    retrying: str
    running: str
    deleted: str


def make_sick(shop: Shop) -> Ids:
    """Fill the shop. No worker is left running."""
    client = shop.client
    with shop.worker(app):
        until(lambda: len(client.subscriptions.list()) == 2, "the worker has subscribed")
        messages = [Insert(paid.queue, {"order": n}, headers={"order": "17"}) for n in range(5)]
        labels = [Insert(label.queue, {}, kind="job")] * 2
        questions = [Insert(ask.queue, {}, kind="job", cost={"tokens": 9_000})] * 2
        client.put_many([*messages, *labels, *questions])
        for function, key in ((order, "order-17"), (refund, "order-171")):
            client.put_many([Insert(function.queue, {}, key=key, kind="workflow")])
        until(lambda: bool(client.schedules.list()), "the worker has set the schedule")
        client.schedules.trigger(report.queue)
        until(lambda: _has_settled(client), "everything has failed")
    return _add_plain_tasks(client)


def _has_settled(client: Client) -> bool:
    counts = {
        row.name.removeprefix("/sick/"): (row.waiting, row.running, row.retrying, row.failed)
        for row in client.jobs.counts("/sick")
    }
    return {name: row for name, row in counts.items() if any(row)} == _SETTLED


def _add_plain_tasks(client: Client) -> Ids:
    client.configure("/sick/photos", attempts=3, backoff="1h", undo="1h")
    client.put_many([Insert("/sick/photos", {})] * 3)
    lost, failed, running = client.claim("/sick/photos", limit=3, lease="1h")
    client.modify(changes=[lost.change(queue="/sick/photos/err", delay=0)])
    client.fail(failed, "too dark", retry=True)
    client.renew([running], lease="1h", progress={"pct": 40})
    deleted = client.put("/sick/photos", {}, key="blurred")
    client.delete_tasks(queue="/sick/photos", key_prefix="blurred")
    client.put_many([Insert("/sick/export", {})] * 2)
    client.configure("/sick/export", paused=True)
    return Ids(lost.id, failed.id, running.id, deleted.id)
