"""The application whose jobs and workflows the recorded files hold.

Every recorded release runs it, and today's worker replays their journals with it. So add new functions, but change no
existing workflow, unless the changelog tells users to make that change. The journals also have this module's name.
"""

import logging
import threading
from dataclasses import dataclass
from decimal import Decimal
from typing import Final

import raftq

app = raftq.App("/shop", logs="INFO")
RUNS: Final[list[str]] = []  # the calls that have succeeded in this process
# While this is set, the carrier refuses parcels and the printer hangs. That leaves work unfinished in a recording.
OUTAGE: Final = threading.Event()
reserve = raftq.Signal("reserve", int, reply=int)
_log: Final = logging.getLogger(__name__)


@dataclass
class Item:
    name: str
    price: Decimal


def add_up(items: list[Item]) -> Decimal:
    RUNS.append("add_up")
    return sum((item.price for item in items), Decimal())


def charge(order: str) -> str:
    RUNS.append(f"charge {order}")
    return f"receipt {order}"


def refund(receipt: str) -> None:
    if OUTAGE.is_set() and "unpaid" in receipt:
        raise OSError("the bank is down")
    RUNS.append(f"refund {receipt}")


def ship(order: str) -> str:
    if OUTAGE.is_set():
        raise OSError("the carrier is down")
    RUNS.append(f"ship {order}")
    return f"parcel {order}"


def print_label(order: str) -> str:
    if OUTAGE.is_set():
        threading.Event().wait()
    RUNS.append(f"print_label {order}")
    return f"label {order}"


def describe(order: str) -> str:
    """Return enough text to seal a chunk of the journal."""
    RUNS.append(f"describe {order}")
    return order * 1_000


def decline(order: str) -> None:
    raise ValueError(f"{order} is declined")


@app.job(keep="30d", history="30d")
def mail(to: str) -> str:
    _log.info("writing to %s", to)
    raftq.current_job().emit({"to": to})
    RUNS.append(f"mail {to}")
    return f"sent to {to}"


@app.job(keep="30d")
def summarize(first: raftq.Job[str], second: raftq.Job[str]) -> str:
    RUNS.append("summarize")
    return f"{first.result()}, {second.result()}"


@app.job(keep="30d", attempts=2, backoff=["12h"])
def deliver(order: str) -> str:
    _log.warning("calling the carrier")
    return ship(order)


@app.job(keep="30d", attempts=1)
def deliver_once(order: str) -> str:
    return ship(order)


@app.job(keep="30d")
def label(order: str) -> str:
    job = raftq.current_job()
    if job.progress is None:
        job.emit("warming up")
        job.progress = {"page": 1}
    return f"{print_label(order)} from page {job.progress['page']}"


@app.job(keep="30d")
def poll(order: str) -> None:
    if OUTAGE.is_set():
        raise raftq.Snooze("12h", scope="group", reason="the partner throttles")
    RUNS.append(f"poll {order}")


@app.batch_job(size=2, wait="12h", keep="30d")
def index(pages: list[str]) -> list[str]:
    return [print_label(page) for page in pages]


@app.job(keep="30d", schedule="0 12 * * *", timezone="Europe/Berlin")
def report(kind: str = "daily") -> None:
    RUNS.append(f"report {kind}")


@app.workflow(keep="30d")
async def notify(flow: raftq.AsyncFlow, to: str) -> str:
    """Have a child's output in this workflow's stream, which needs log format 3."""
    return await flow.options(stream=True).child(mail, to)


@app.workflow(keep="30d")
async def order(flow: raftq.AsyncFlow, name: str) -> list[str]:
    receipt = await flow.options(undo=refund).step(charge, name)
    description = await flow.step(describe, name)
    flow.progress = {"receipt": receipt}
    flow.emit({"stage": "paid"})
    approver = await flow.receive("approved", str, timeout="7d")
    return [receipt, description[-len(name) :], approver]


@app.workflow(keep="30d")
async def trial(flow: raftq.AsyncFlow, name: str) -> list[str]:
    token = f"{flow.uuid()} {flow.random.random()} {flow.now()} {flow.patched('reminder')}"
    stored = await flow.step(str, token)
    try:
        await flow.options(attempts=1).step(decline, name)
    except ValueError as error:
        caught = str(error)
    await flow.enqueue(mail, f"{name} welcome")
    await flow.sleep("12h")
    return [caught, f"same token: {stored == token}"]


@app.workflow(keep="30d")
async def invoice(flow: raftq.AsyncFlow, count: int) -> str:
    """Make calls whose inputs the journal has only as hashes: a long list of records, and a captured variable."""
    total = await flow.step(add_up, [Item(f"item {n}", Decimal("1.10")) for n in range(count)])

    def print_total() -> str:
        RUNS.append("print_total")
        return f"total {total}"

    text = await flow.step(print_total)
    await flow.sleep("12h")
    return f"{text}, {total * 2} for two"


@app.workflow(keep="30d")
async def shipment(flow: raftq.AsyncFlow, name: str, attempts: int) -> str:
    await flow.step(charge, name)
    return await flow.options(attempts=attempts, backoff=["12h"]).step(ship, name)


@app.workflow(keep="30d")
async def labelling(flow: raftq.AsyncFlow, name: str) -> str:
    await flow.step(charge, name)
    return await flow.step(print_label, name)


@app.workflow(keep="30d")
async def bulk(flow: raftq.AsyncFlow, name: str, attempts: int) -> list[str]:
    sent = await flow.map(mail, [f"{name} 1", f"{name} 2"])
    return [*sent, await flow.child(shipment, f"{name} child", attempts)]


@app.workflow(keep="30d")
async def show(flow: raftq.AsyncFlow, tickets: int) -> str:
    request = await flow.receive(reserve)
    request.reply(tickets - request.value)
    if tickets > request.value:
        flow.restart(tickets - request.value)
    return "sold out"


if hasattr(app, "topic"):  # from 0.2.0 on
    partner = app.limit("partner", rate="100/s", max_running=5)

    @app.topic
    def paid(order: str) -> None: ...

    @app.job(keep="30d", on=paid)
    def grant_points(order: str) -> None:
        RUNS.append(f"grant_points {order}")

    @app.job(keep="30d", uses=partner)
    def call_partner(order: str) -> None:
        if OUTAGE.is_set():
            raise raftq.Snooze("12h", scope="limit", reason="the partner is down")
        RUNS.append(f"call_partner {order}")
