"""Send orders to a rate-limited API."""

import raftq
from raftq.testing import InMemoryApp

app = raftq.App("/orders")
sent = []


def send(customer: str, order: int) -> float:
    """Replace this with a request to the API. Return 0, or the seconds in its Retry-After header."""
    sent.append(customer)
    return 0


@app.job(rate="10/s", max_running_per_group=2, attempts=8, backoff="2s")
def push(customer: str, order: int) -> None:
    if wait_s := send(customer, order):
        raise raftq.Snooze(min(wait_s, 3600), reason="HTTP 429", scope="group")


def push_all(customer: str, orders: range) -> None:
    with app.batch():
        for order in orders:
            push.options(group=customer, key=f"{customer}-{order}").enqueue(customer, order)


def test_push_all_does_not_starve_small_customers():
    with InMemoryApp(app) as jobs:
        push_all("ada", range(100))
        push_all("bob", range(1))
        jobs.advance()
        assert (sent.count("ada"), sent.count("bob")) == (9, 1)


if __name__ == "__main__":
    push_all("ada", range(100))
    push_all("bob", range(1))
