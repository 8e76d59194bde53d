"""Each kind of typed value, through each path: it arrives as it was sent, or its sender gets an error."""

from datetime import date, datetime, timedelta, tzinfo
from decimal import Decimal
from typing import Annotated, Any

import pydantic
import pytest
from pydantic import BaseModel
from tests.unit.workflows.typed_values import (
    ARRIVES,
    NINE,
    Cancel,
    Charge,
    Choice,
    Color,
    Taxed,
    shape,
)

import raftq


class Refund(BaseModel):
    order: int


class Card(Charge):
    number: str


class Login(BaseModel):
    password: pydantic.SecretStr


class Loose(BaseModel):
    when: str | date


class Event(BaseModel, extra="allow"):
    meta: dict[str, Any]
    price: Taxed | None = None


class Summer(tzinfo):
    """A zone without a name, whose offset varies."""

    def utcoffset(self, moment):
        return moment and timedelta(hours=1 + (4 <= moment.month <= 10))

    dst = tzname = lambda *_: None


# --- the paths ----------------------------------------------------------------------------------
# Each sends a value, and has the receiver append it to ``got``.


def argument(app, hint, value, got):
    @app.job(keep="1h")
    def take(value: hint) -> None:
        got.append(value)

    return take.enqueue(value)


def workflow_argument(app, hint, value, got):
    @app.workflow
    async def take(flow, value: hint) -> None:
        await flow.sleep(1)
        got.append(value)

    return take.enqueue(value)


def signal(app, hint, value, got):
    typed = raftq.Signal("s", hint)

    @app.workflow
    async def take(flow, has_restarted: bool) -> None:
        await flow.sleep(1)
        if not has_restarted:
            flow.restart(has_restarted=True)
        received = await flow.receive(typed)
        await flow.sleep(1)
        got.append(received)

    handle = take.enqueue(has_restarted=False)
    handle.send(typed, value)
    return handle


def result(app, hint, value, got):
    @app.job(keep="1h")
    def give() -> hint:
        return value

    return _reader(app, give.enqueue(), got)


def workflow_result(app, hint, value, got):
    @app.workflow
    async def give(flow) -> hint:
        return value

    return _reader(app, give.enqueue(), got)


def _reader(app, job, got):
    class Reader:
        def result(self) -> None:
            got.append(job.result())

    return Reader()


def step(app, hint, value, got):
    def give() -> hint:
        return value

    @app.workflow
    async def take(flow) -> None:
        received = await flow.step(give)
        await flow.sleep(1)
        got.append(received)

    return take.enqueue()


def child(app, hint, value, got):
    @app.job
    def echo(value: hint) -> hint:
        return value

    @app.workflow
    async def take(flow) -> None:
        received = await flow.child(echo, value)
        await flow.sleep(1)
        got.append(received)

    return take.enqueue()


def restart(app, hint, value, got):
    sent = value

    @app.workflow
    async def take(flow, value: hint = None) -> None:
        if value is None:
            flow.restart(sent)
        await flow.sleep(1)
        got.append(value)

    return take.enqueue()


def reply(app, hint, value, got):
    ask = raftq.Signal("ask", None, reply=hint)

    @app.workflow
    async def give(flow, has_restarted: bool) -> None:
        if not has_restarted:
            (await flow.receive(ask)).reply(value)
            flow.restart(has_restarted=True)

    handle = give.enqueue(has_restarted=False)
    try:
        got.extend(handle.update(ask, id="same") for _ in range(2))
    except raftq.UpdateUnanswered:
        assert handle.status().state == "failed"
    return handle


FROM_PRODUCERS = (argument, workflow_argument, signal)
FROM_WORKERS = (result, workflow_result, step, child, restart, reply)
PATHS = [
    pytest.param(it, marks=() if it in (argument, signal, result, child) else pytest.mark.slow)
    for it in (*FROM_PRODUCERS, *FROM_WORKERS)
]

IS_REFUSED = {
    "twin in a union": (Charge | Refund, Refund(order=1), "this Refund would arrive as Charge"),
    "subclass": (Charge, Card(order=1, number="4"), "this Card would arrive as Charge"),
    "secret": (Login, Login(password="pi"), "masks secrets"),
    "date or string": (Loose, Loose(when=NINE.date()), r"when: .* would arrive as '2030-01-07'"),
    "date or string beside Any": (
        tuple[Any, Loose],
        (1, Loose(when=NINE.date())),
        "would arrive as",
    ),
    "model or dict": (
        dict[str, int] | Annotated[Charge, pydantic.SkipValidation],
        Charge(order=1),
        "would arrive as",
    ),
    "unnamed zone": (datetime, NINE.replace(tzinfo=Summer()), "time zone .* would be lost"),
    "wrong value": (pydantic.PositiveInt, -5, "greater than 0"),
}
# A worker validates a producer's data, which would change these.
ARRIVES_FROM_WORKERS = {
    "validator that changes": (Taxed, Taxed(cents=100), "119 would arrive as 141"),
    "unlisted value": (
        Choice,
        Choice.model_construct(reason="new", parts=[Cancel.model_construct(kind="undo")]),
        "Input should be 'stop'",
    ),
}


def send(path, app, jobs, hint, value):
    got = []
    handle = path(app, hint, value, got)
    jobs.advance(5)
    handle.result()
    return got


def assert_arrives(path, app, jobs, hint, value):
    got = send(path, app, jobs, hint, value)
    assert got
    assert [shape(each) for each in got] == [shape(value)] * len(got)


def assert_is_refused(path, app, jobs, hint, value, text):
    with pytest.raises(TypeError if path in FROM_PRODUCERS else raftq.JobFailed, match=text):
        send(path, app, jobs, hint, value)


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("kind", [*ARRIVES, *IS_REFUSED, *ARRIVES_FROM_WORKERS])
@pytest.mark.usefixtures("records_sets")
def test_value_arrives_unchanged_or_sender_gets_error(app, jobs, kind, path):
    hint, value, *error = (ARRIVES | IS_REFUSED | ARRIVES_FROM_WORKERS)[kind]
    if kind in IS_REFUSED or (kind in ARRIVES_FROM_WORKERS and path in FROM_PRODUCERS):
        assert_is_refused(path, app, jobs, hint, value, *error)
    else:
        assert_arrives(path, app, jobs, hint, value)


@pytest.mark.parametrize("path", PATHS)
def test_value_under_any_in_model_arrives_as_json_types(app, jobs, path):
    price = Taxed(cents=100) if path in FROM_WORKERS else None
    meta = {"at": NINE.date(), "more": ({1: Charge(order=1)}, {Color.RED})}
    got = send(path, app, jobs, Event, Event(meta=meta, price=price, cost=Decimal(1)))[-1]
    assert got.meta == {"at": "2030-01-07", "more": [{"1": {"order": 1}}, ["red"]]}
    assert (got.price, got.cost) == (price, "1")


@pytest.mark.parametrize("kind", ["time", "nested models"])
def test_signal_sent_by_name_keeps_zones_and_set_fields(app, jobs, kind):
    hint, value = ARRIVES[kind]

    @app.workflow
    async def take(flow) -> hint:
        return await flow.receive("s", hint)

    handle = take.enqueue()
    handle.send("s", value, wait=1)
    assert shape(handle.result()) == shape(value)
    assert "#meta" not in handle.read().signals[0].value


class Balance(BaseModel):
    total: Decimal = 0  # pydantic validates no default
    name: str = None


def test_result_with_an_integer_for_a_decimal_counts_as_valid(app, jobs):
    @app.job(keep="1h")
    def balance() -> Balance:
        return Balance()

    job = balance.enqueue()
    jobs.advance()
    assert job.result() == Balance()
