"""A typical Celery application, for tests of raftq's adapter. Its broker and result backend are raftq URLs.

Its tasks report their runs through one queue, and wait for the test through others, so that no test depends on timing.
"""

import os
from collections.abc import Sized
from typing import Any

from celery import Celery
from celery.exceptions import Reject

import raftq

RUNS = "/runs"  # each run of `stay` or `note` inserts a task here when it starts

url = os.environ.get("SHOP_URL", "raftq://127.0.0.1:1")
client = raftq.Client(url)  # connects when it is used, and again in each process of a pool
app = Celery("shop", broker=url, backend=url)
app.conf.broker_transport_options = {"lease": int(os.environ.get("SHOP_LEASE_MS", "60000")) / 1e3}
app.conf.broker_connection_retry_on_startup = True


@app.task
def add(x: int, y: int) -> int:
    return x + y


@app.task
def total(numbers: list[int]) -> int:
    return sum(numbers)


@app.task
def echo(value: object) -> object:
    return value


@app.task
def fail() -> None:
    raise LookupError("there is none")


@app.task(bind=True, max_retries=3)
def third_time(self: Any) -> int:
    if self.request.retries < 2:
        raise self.retry(countdown=0.01)
    retries: int = self.request.retries
    return retries


@app.task(acks_late=True)
def refuse() -> None:
    raise Reject("not for us", requeue=False)


@app.task(acks_late=True)
def stay(name: str) -> str:
    """Report that this run has started, and block until the test inserts a task into ``/gates/NAME``."""
    client.put(RUNS, name)
    while not client.claim(f"/gates/{name}", wait=20):
        pass
    return name


@app.task(acks_late=True)
def note(name: str) -> None:
    client.put(RUNS, name)


@app.task
def text(size: int) -> str:
    return "x" * size


@app.task
def length(value: Sized) -> int:
    return len(value)


@app.task
def send_subtasks(count: int) -> int:
    """Send tasks to a queue that nobody consumes. Celery adds each of them to this task's result."""
    for number in range(count):
        add.apply_async((number, 0), queue="unread", ignore_result=True)
    return count
