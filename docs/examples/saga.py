"""An order that is reserved, charged, approved if it is large, and shipped.

If the order is declined, times out, is cancelled or fails, compensations refund the payment and release the stock.
Only a failure is dead-lettered.

    raftq work saga
    python saga.py 7                            # prints the workflow's id
    raftq send ID approval true
"""

import sys
from dataclasses import dataclass

import raftq
from raftq.testing import InMemoryApp

app = raftq.App("/saga")
calls: dict[str, str] = {}


@dataclass
class Order:
    number: int
    cents: int
    address: str


class NoSuchAddressError(Exception):
    pass


def call(request: str) -> str:
    """Replace this with a request to another service, which ignores a repeated idempotency key."""
    return calls.setdefault(raftq.current_step().key, request)


def reserve(order: Order) -> str:
    return call(f"reserve {order.number}")


def release(reservation: str) -> None:
    call(f"undo {reservation}")


def charge(order: Order) -> str:
    return call(f"charge {order.cents}")


def refund(receipt: str) -> None:
    call(f"undo {receipt}")


def ship(order: Order) -> str:
    if not order.address:
        raise NoSuchAddressError(order.number)
    return call(f"ship to {order.address}")


@app.workflow(keep="30d", attempts=10, retry_on=OSError)
def fulfil(flow: raftq.Flow, order: Order) -> str:
    flow.options(undo=release).step(reserve, order)
    flow.options(undo=refund).step(charge, order)
    if order.cents > 100_000 and not is_approved(flow):
        flow.compensate()  # a declined order is no error, so it ends normally
        return "declined"
    return flow.step(ship, order)


def is_approved(flow: raftq.Flow) -> bool:
    try:
        return flow.receive("approval", bool, timeout="3d")
    except TimeoutError:
        return False


def place(order: Order) -> raftq.WorkflowHandle[str]:
    return fulfil.options(key=str(order.number)).enqueue(order)  # a double click starts nothing


def test_large_order_is_shipped_after_approval():
    calls.clear()
    with InMemoryApp(app) as jobs:
        handle = place(Order(7, 250_000, "Ada"))
        jobs.advance("1d")
        place(Order(7, 250_000, "Ada"))
        assert handle.read().waits.signals == ["approval"]
        handle.send("approval", True)
        jobs.advance()
        assert handle.result() == "ship to Ada"
    assert list(calls.values()) == ["reserve 7", "charge 250000", "ship to Ada"]


def test_order_that_is_not_shipped_is_undone():
    for address, answer, state in [
        ("Ada", lambda handle: handle.send("approval", False), "finished"),
        ("Ada", lambda handle: None, "finished"),
        ("Ada", lambda handle: handle.cancel(), "cancelled"),
        ("", lambda handle: handle.send("approval", True), "failed"),
    ]:
        calls.clear()
        with InMemoryApp(app) as jobs:
            handle = place(Order(7, 250_000, address))
            jobs.advance("1d")
            answer(handle)
            jobs.advance("3d")
            assert handle.status().state == state
        assert list(calls.values())[2:] == ["undo charge 250000", "undo reserve 7"]


if __name__ == "__main__":
    print(place(Order(int(sys.argv[1]), 250_000, "Ada")).id)
