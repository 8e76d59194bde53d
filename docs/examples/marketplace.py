"""Pay for orders, publish each payment to a topic, and trace one order.

The program places three orders, and runs its own worker:

    python marketplace.py
"""

import raftq
from raftq.testing import InMemoryApp

app = raftq.App("/market")
# The partner handles payments and parcels, and allows five calls a second in total.
partner = app.limit("partner", rate="5/s", max_running=2)


@app.topic
def order_paid(order: int, cents: int) -> None: ...


@app.job(uses=partner)
def charge(order: int, cents: int) -> None:
    # Call the partner here. The message is published if and only if this job succeeds.
    raftq.current_job().then(order_paid, order, cents)


@app.job(on=order_paid, uses=partner)
def book_parcel(order: int) -> None:
    """Call the partner here. A subscriber takes only the fields that it needs."""


@app.job(on=order_paid)
def grant_points(order: int, cents: int) -> None:
    if order == 123:  # this failure affects no other subscriber
        raise raftq.Reject(f"order {order} has no loyalty account")


def place(order: int) -> None:
    # The message and the jobs of its subscribers inherit the header.
    charge.options(headers={"order": str(order)}).enqueue(order, 995)


def trace(order: int) -> list[str]:
    jobs = app.client.jobs.trace(f"order={order}").jobs
    return [f"{job.queue} {job.state} {job.error}".strip() for job in jobs]


def test_parcel_waits_for_the_limit_that_the_charge_has_used():
    with InMemoryApp(app) as jobs:
        place(12)
        jobs.advance()
        assert "/market/book_parcel waiting" in trace(12)
        jobs.advance("1s")
        assert "/market/book_parcel finished" in trace(12)


if __name__ == "__main__":
    for number in (12, 123, 1234):
        place(number)
    app.worker(max_tasks=9).run()  # three jobs for each order
    print(*trace(123), sep="\n")
