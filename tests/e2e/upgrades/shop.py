"""An application that runs with either version of raftq, so it may use only the API that both have.

The versions take turns. In each turn, ``raftq work`` runs this app, and this program is a customer: it approves the
order of the previous turn, and places another. An order cannot pass its middle in the turn in which it was placed.

Each step and job appends a line to the file ``SHOP_RUNS``, so that executions are counted outside of raftq.
``shop.mts`` is the same for TypeScript.
"""

import asyncio
import json
import os
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import raftq

TURN = int(os.environ["SHOP_TURN"])
RELAY_STEPS = 20

app = raftq.App("/shop", timeout=120)
approve = raftq.Signal("approve", int, reply=int)


@dataclass
class Item:
    order: str
    turn: int  # in which the order was placed
    number: int


@dataclass
class Palette:
    colours: set[str]


def record(order: str, action: str) -> str:
    with Path(os.environ["SHOP_RUNS"]).open("a") as runs:
        runs.write(json.dumps([order, action, TURN, raftq.__file__]) + "\n")
    return f"{order} {action}"


def reserve(order: str, palette: Palette, sizes: list[int]) -> dict[str, int]:
    record(order, "reserve")
    return dict.fromkeys(sorted(palette.colours), len(sizes))


def refund(receipt: str) -> None:
    record(receipt.removesuffix(" charge"), "refund")


def pass_on(order: str, number: int) -> None:
    record(order, f"leg {number}")
    time.sleep(0.1)


@app.job(keep="1h")
def pack(item: Item) -> int:
    """Only the first two items of an order are packed in its own turn."""
    if item.number >= 2 and item.turn == TURN:
        raise raftq.Snooze("500ms")
    record(item.order, f"pack {item.number}")
    return item.number


@app.job(external=True, keep="1h")
def label(order: str, action: str) -> str:
    raise AssertionError("only shop.mts runs this job")


@app.job(keep="1h")
def count(to: int) -> int:
    for number in range(to):
        raftq.current_job().emit(number)
    return to


@app.workflow
def deliver(flow: raftq.Flow, item: Item) -> str:
    flow.step(record, item.order, "load")
    flow.child(pack, item)
    return flow.step(record, item.order, "unload")


@app.workflow(keep="1h")
async def order(flow: raftq.AsyncFlow, name: str, turn: int) -> str:
    token = flow.uuid()
    stock = await flow.step(reserve, name, Palette({"red", "green", "blue"}), list(range(200)))
    await flow.options(undo=refund).step(record, name, "charge")
    await flow.step(lambda: record(name, "confirm") + str(token))
    await flow.child(label, name, "first label")
    await flow.sleep("100ms")
    packed, delivered, request, _ = await asyncio.gather(
        flow.map(pack, [Item(name, turn, number) for number in range(5)], concurrency=2),
        flow.child(deliver, Item(name, turn, 5)),
        flow.receive(approve),
        flow.sleep("3s"),
    )
    request.reply(request.value + sum(packed) + sum(stock.values()))
    await flow.child(label, name, "second label")
    await flow.compensate()
    return f"{delivered}, {await flow.receive('thanks', str)}"


@app.workflow(keep="1h")
async def relay(flow: raftq.AsyncFlow, name: str) -> int:
    """Keeps its worker busy, so that the end of a turn interrupts it at any point."""
    for number in range(RELAY_STEPS):
        await flow.step(pass_on, name, number)
        if number % 5 == 4:
            await flow.sleep("200ms")
    return RELAY_STEPS


def finish_previous_turn() -> None:
    name = f"python-{TURN - 1}"
    placed = order.job(name)
    assert placed.send("thanks", "thank you")
    assert placed.update(approve, 1, id="approval", timeout="2m") == 611
    assert placed.result("2m") == f"{name} unload, thank you"
    assert placed.read().state == "finished"
    assert relay.job(str(TURN - 1)).result("2m") == RELAY_STEPS


def use_jobs() -> None:
    job = count.enqueue(3)
    assert [event.value for event in job.stream() if event.type == "chunk"] == [0, 1, 2]
    assert job.result("2m") == 3
    later = count.options(delay="1h").enqueue(0)
    assert app.client.diagnostics.reason(later.id).text
    assert later.cancel()


if __name__ == "__main__":
    if "--last" not in sys.argv:
        order.options(key=f"python-{TURN}").enqueue(f"python-{TURN}", TURN)
    if TURN:
        finish_previous_turn()
    use_jobs()
    if "--last" not in sys.argv:
        relay.options(key=str(TURN)).enqueue(f"relay-{TURN}")
