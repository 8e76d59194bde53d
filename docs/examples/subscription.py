"""One workflow for each customer: it charges in each period, and answers changes of the plan.

Each request for more or fewer seats is applied once, even if it is retried while workers and the leader are killed.

    raftq work subscription
    python subscription.py acme 4 click-1       # prints 4950, however often you run it
    raftq send /billing/subscription add_seats 2 --task-key acme --wait 10s
"""

import sys
from datetime import datetime, timedelta

import raftq
from raftq.testing import InMemoryApp

PERIOD = timedelta(days=30)

app = raftq.App("/billing")
add_seats = raftq.Signal("add_seats", int, reply=int)  # the reply is the new price, in cents
unsubscribe = raftq.Signal("unsubscribe", None)
charges: dict[str, tuple[str, int]] = {}


def price(seats: int) -> int:
    """This is a step, so you can change it while subscriptions are running."""
    return 990 * seats


def charge(customer: str, seats: int) -> None:
    """Replace this with a request to your payment provider, and pass it this idempotency key."""
    charges[raftq.current_step().key] = customer, price(seats)


@app.workflow
async def subscription(
    flow: raftq.AsyncFlow, customer: str, seats: int = 1, paid_until: datetime | None = None
) -> None:
    flow.progress = {"seats": seats}
    paid_until = paid_until or flow.now()
    if paid_until <= flow.now():
        await flow.step(charge, customer, seats)
        paid_until += PERIOD

    while flow.now() < paid_until and not flow.is_long():
        try:
            left = paid_until - flow.now()
            _, request = await flow.receive_any(add_seats, unsubscribe, timeout=left)
        except TimeoutError:
            break
        if not add_seats.matches(request):
            return
        if seats + request.value < 1:
            request.reject("at least one seat")
        else:
            seats += request.value
            flow.progress = {"seats": seats}
            request.reply(await flow.step(price, seats))

    flow.restart(customer, seats, paid_until)  # so a deploy has to replay only the current period


def subscription_of(customer: str) -> raftq.WorkflowHandle[None]:
    """The first update starts the workflow."""
    return subscription.options(key=customer).with_start(customer)


def cancel_subscription(customer: str) -> bool:
    """Return False if there is none. With ``with_start``, this signal would start a new one, which charges first."""
    return subscription.job(customer).send(unsubscribe)


def test_subscription_applies_a_retried_update_once():
    with InMemoryApp(app) as jobs:
        acme = subscription_of("acme")
        assert acme.update(add_seats, 4, id="click-1") == 4950
        jobs.advance("31d")
        assert acme.update(add_seats, 4, id="click-1") == 4950
        assert cancel_subscription("acme")
        jobs.advance("2d")
        assert not cancel_subscription("acme")
        jobs.advance("90d")
        assert list(charges.values()) == [("acme", 990), ("acme", 4950)]


if __name__ == "__main__":
    customer, seats, click = sys.argv[1:]
    try:
        print(subscription_of(customer).update(add_seats, int(seats), id=click))
    except raftq.UpdateRejected as rejection:
        sys.exit(f"rejected: {rejection}")
