"""Send orders to a rate-limited API.

The API allows 10 requests per second, and 2 concurrent requests per customer. Two functions share this limit,
however many workers you run. If the API throttles a customer, all that customer's jobs wait for the ``Retry-
After``. If the API is down, all jobs wait without using their attempts.

    raftq work orders --concurrency 20
    python orders.py
"""

import raftq
from raftq.testing import InMemoryApp

app = raftq.App("/orders")
api = app.limit("api", rate="10/s", max_running_per_group=2, pause_on=ConnectionError)
sent = []


def request(method: str, customer: str, order: int) -> float:
    """Replace this with a request to the API. Return 0, or the seconds in its Retry-After header."""
    sent.append(customer)
    return 0


def call(method: str, customer: str, order: int) -> None:
    if wait_s := request(method, customer, order):
        raise raftq.Snooze(min(wait_s, 3600), reason="HTTP 429", scope="limit_group")


@app.job(uses=api, attempts=8, backoff="2s")
def push(customer: str, order: int) -> None:
    call("PUT", customer, order)


@app.job(uses=api)
def withdraw(customer: str, order: int) -> None:
    call("DELETE", customer, order)


def push_all(customer: str, orders: range) -> None:
    with app.batch():
        for order in orders:
            push.options(group=customer, key=f"{customer}-{order}").enqueue(customer, order)


def test_functions_and_customers_share_the_rate():
    with InMemoryApp(app) as jobs:
        push_all("ada", range(100))
        push_all("bob", range(1))
        withdraw.options(group="eve").enqueue("eve", 7)
        jobs.advance("950ms")
        assert (sent.count("ada"), sent.count("bob"), sent.count("eve")) == (8, 1, 1)


if __name__ == "__main__":
    push_all("ada", range(100))
    push_all("bob", range(1))
