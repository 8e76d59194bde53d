"""A subscriber, or the implementation of a stub, gets what was sent, or waits with a clear error."""

import asyncio
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any
from uuid import UUID

import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

import raftq
from raftq.client.async_client import AsyncClient
from raftq.jobs.serialization.alignment import parts_in
from raftq.testing import InMemoryApp
from raftq.wire.job_header import decode_header

PAID = "/shop/raftq-topics/paid"
PRICE = Decimal("9.95")
TWICE = "its validators would change it a second time"


@dataclass
class Bill:
    cents: int

    def __post_init__(self):
        self.cents += 100


class Fee(pydantic.BaseModel):
    """What another code base has in place of ``Bill``."""

    cents: Annotated[int, pydantic.AfterValidator(lambda cents: cents + 100)]


BILL = Bill(500)


class Site:
    """An app that sends to ``paid``, and one that receives. Only a subscriber can have the sender's declaration."""

    def __init__(self, fields, route="topic"):
        self.route, self.seen = route, []
        self.sender = raftq.App("/shop")
        self.receiver = raftq.App("/bank")
        if route == "stub":
            self.stubs = raftq.App("/bank")
            self.paid = self.stubs.job(name="paid", external=True, keep="1h")(fields)
        else:
            fields.__name__ = "paid"
            self.paid = self.sender.topic(fields)

    def receive(self, function, kind="job"):
        on = {"topic": {"on": self.paid}, "name": {"on": PAID}, "stub": {}}[self.route]
        self.function = getattr(self.receiver, kind)(name="paid", keep="1h", **on)(function)

    def run(self, send, duration=0):
        with InMemoryApp(self.sender, self.receiver) as jobs:
            if self.route == "stub":
                self.stubs.client = self.receiver.client
            send(self)
            jobs.advance(duration)
            self.errors = [task.err for task in self.receiver.client.tasks(self.function.queue)]
        return self.seen

    def waits_with(self, error):
        return not self.seen and [error in each for each in self.errors] == [True]


def directly(*args):
    return lambda site: site.paid.enqueue(*args)


def asynchronously(*args):
    return lambda site: asyncio.run(site.paid.aenqueue(*args))


def in_batch(*args):
    def send(site):
        with site.paid.app.batch():
            site.paid.enqueue(*args)

    return send


def from_job(*args):
    return lambda site: site.sender.job(name="pay")(
        lambda: raftq.current_job().then(site.paid, *args) and None
    ).enqueue()


def from_workflow(*args):
    return lambda site: site.sender.workflow(name="pay")(
        lambda flow: flow.enqueue(site.paid, *args)
    ).enqueue()


def by_schedule(*args):
    return lambda site: site.paid.options(key="k").schedule("1h", *args)


def as_json(value):
    return lambda site: site.sender.client.put(PAID, value)


ways = pytest.mark.parametrize(
    "way", [directly, asynchronously, in_batch, from_job, from_workflow, by_schedule]
)
routes = pytest.mark.parametrize("route", ["topic", "name", "stub"])


def payment(amount: Decimal, currency: str = "EUR") -> None: ...


# --- defaults -----------------------------------------------------------------------------------


@ways
@routes
def test_default_of_sender_applies(way, route):
    site = Site(payment, route)

    def book(amount: Decimal, currency: str = "USD", ledger: int = 4) -> None:
        site.seen.append((amount, currency, ledger))

    site.receive(book)
    assert site.run(way(PRICE), "1h" if way is by_schedule else 0) == [(PRICE, "EUR", 4)]


def test_default_of_stub_applies_to_child():
    site = Site(payment, "stub")

    def book(amount: Decimal, currency: str = "USD") -> None:
        site.seen.append((amount, currency))

    site.receive(book)
    pay = site.sender.workflow(name="pay")(lambda flow: flow.child(site.paid, PRICE))
    assert site.run(lambda _site: pay.enqueue()) == [(PRICE, "EUR")]


@pytest.mark.slow
def test_default_is_added_to_message_of_largest_size():
    def fields(scan: str, currency: str = "EUR") -> None: ...

    site, size = Site(fields), 16 * 2**20 - 80
    site.receive(lambda _flow, scan, currency: site.seen.append((len(scan), currency)), "workflow")
    assert site.run(as_json({"scan": "x" * size})) == [(size, "EUR")]


def test_default_of_stub_applies_to_its_schedule_in_code():
    app = raftq.App("/shop")

    @app.job(external=True, schedule="1h")
    def resize(sides: frozenset[str] = frozenset("ecabd")) -> None: ...

    with InMemoryApp(app) as jobs:
        jobs.advance("1h")
        assert [task.value for task in app.client.tasks(resize.queue)] == [{"sides": [*"abcde"]}]


@pytest.mark.parametrize("send", [directly(PRICE), as_json({"amount": "9.95"})])
@pytest.mark.parametrize("kind", ["job", "workflow"])
def test_subscriber_with_declaration_needs_no_default(send, kind):
    site = Site(payment)

    def job(currency: str) -> None:
        site.seen.append(currency)

    def workflow(_flow, currency: str) -> None:
        site.seen.append(currency)

    site.receive(job if kind == "job" else workflow, kind)
    assert site.run(send) == ["EUR"]


@pytest.mark.parametrize(("route", "currency"), [("topic", "EUR"), ("name", "USD")])
def test_message_of_other_program_gets_defaults_of_declaration(route, currency):
    site = Site(payment, route)

    def book(amount: Decimal, currency: str = "USD") -> None:
        site.seen.append((amount, currency))

    site.receive(book)
    assert site.run(as_json({"amount": 9.95})) == [(PRICE, currency)]


def test_own_default_applies_to_enqueue_and_restart_of_subscriber():
    site = Site(payment)

    def book(flow, amount: Decimal, currency: str = "USD") -> None:
        site.seen.append(currency)
        if amount:
            flow.restart(Decimal(0))

    site.receive(book, "workflow")
    assert site.run(directly(PRICE)) == ["EUR", "USD"]
    assert site.run(lambda site: site.function.enqueue(Decimal(0)))[2:] == ["USD"]


@routes
@pytest.mark.parametrize("placeholder", [..., object()])
def test_default_without_json_form_leaves_choice_to_receiver(route, placeholder):
    def fields(currency: str = placeholder) -> None: ...

    site = Site(fields, route)
    site.receive(lambda currency="USD": site.seen.append(currency))
    assert site.run(directly()) == ["USD"]


@routes
@pytest.mark.parametrize(
    ("hint", "own", "seen"), [(str, None, [None]), (str | None, "x", [None]), (str, "x", [])]
)
def test_default_that_does_not_match_its_hint_is_not_replaced(route, hint, own, seen):
    def fields(note: str = None) -> None: ...  # type: ignore[assignment] # noqa: RUF013

    site = Site(fields, route)

    def book(note: hint = own) -> None:
        site.seen.append(note)

    site.receive(book)
    assert site.run(directly()) == seen
    assert seen or site.waits_with("note: Expected `str`, got `null`")


def release(currency, seen, *, has_declaration=True):
    app = raftq.App("/shop")

    @app.job(name="paid", external=True)
    def stub(currency: str = currency) -> None: ...

    @app.topic
    def booked(currency: str = currency) -> None: ...

    def paid(currency: str = currency) -> None: ...

    (app if has_declaration else raftq.App("/shop")).topic(paid)

    @app.workflow(on=PAID)
    def book(flow, currency: str = "USD") -> str:
        flow.step(seen.append, currency)
        flow.enqueue(stub)
        flow.enqueue(booked)
        flow.receive("go")
        return currency

    return app


@pytest.mark.parametrize(("has_declaration", "first"), [(True, "EUR"), (False, "USD")])
def test_edited_default_changes_no_replay(has_declaration, first):
    seen = list[str]()
    old = release("EUR", seen, has_declaration=has_declaration)
    new = release("CHF", seen)
    with InMemoryApp(old) as jobs:
        old.client.put(PAID, {})
        jobs.advance()
        (task,) = old.client.tasks("/shop/book")
        new.client = old.client
        old.functions.update(new.functions)
        handle = new.functions["/shop/book"].job(id=task.id)
        handle.send("go")
        jobs.advance()
        assert handle.result() == first
    assert seen == [first]


# --- hints --------------------------------------------------------------------------------------


@ways
@routes
def test_receiver_without_hint_waits(way, route):
    site = Site(payment, route)
    site.receive(lambda amount, currency="": site.seen.append((amount, currency)))
    site.run(way(PRICE), "1h" if way is by_schedule else 0)
    assert site.waits_with("the argument amount has a Decimal, which would arrive as a string")


@pytest.mark.parametrize(
    ("hint", "value", "part"),
    [
        (bytes, b"PDF", "bytes"),
        (dict[int, int], {7: 1}, "a key that is not a string"),
        (Any, [PRICE], "a Decimal"),
        (date | None, date.min, "a date"),
        (list[UUID], [UUID(int=1)], "a UUID"),
        (Any, date.min, "an object"),
        (tuple[int, ...], (), "a tuple"),
    ],
)
def test_workflow_without_hint_waits_for_value_that_is_not_json(hint, value, part):
    def fields(value: hint) -> None: ...

    site = Site(fields, "name")
    site.receive(lambda _flow, value: site.seen.append(value), "workflow")
    site.run(directly(value))
    assert site.waits_with(f"the argument value has {part}")


def test_subscriber_without_hint_waits_for_message_of_other_program():
    site = Site(payment)
    site.receive(lambda amount: site.seen.append([amount]))
    site.run(as_json({"amount": "9.95"}))
    assert site.waits_with("the argument amount has a Decimal")


def test_subscriber_with_hint_any_gets_json_types():
    site = Site(payment)

    def book(amount: Any) -> None:
        site.seen.append(amount)

    site.receive(book)
    assert site.run(directly(PRICE)) == ["9.95"]


def test_batch_job_without_hint_waits_behind_stub():
    def fields(item: Decimal = PRICE) -> None: ...

    site = Site(fields, "stub")
    site.function = site.receiver.batch_job(size=2, wait=0, name="paid")(
        lambda items: site.seen.append([*items])
    )
    site.run(directly(), 1)
    assert site.waits_with("the argument item has a Decimal")


def result_of(stub, implementation):
    site = Site(stub, "stub")
    site.receive(implementation)
    with InMemoryApp(site.receiver) as jobs:
        site.stubs.client = site.receiver.client
        job = site.paid.enqueue()
        jobs.advance()
        return job.result()


def test_stub_without_hint_refuses_result_that_became_a_string():
    def price() -> Decimal:
        return PRICE

    with pytest.raises(TypeError, match="the result has a Decimal"):
        result_of(lambda: None, price)


# --- validators ---------------------------------------------------------------------------------


def billed(bill: Bill = BILL) -> None: ...


@pytest.mark.parametrize("send", [from_workflow(BILL), directly()])
@pytest.mark.parametrize("kind", ["job", "workflow"])
@pytest.mark.parametrize("hint", [Bill, Fee])
def test_subscriber_waits_instead_of_converting_twice(send, kind, hint):
    site = Site(billed, "name")

    def job(bill: hint) -> None:
        site.seen.append(bill)

    def workflow(_flow, bill: hint) -> None:
        site.seen.append(bill)

    site.receive(job if kind == "job" else workflow, kind)
    site.run(send)
    assert site.waits_with(TWICE)


def test_subscriber_converts_dict_once():
    site = Site(billed)

    def charge(bill: Bill) -> None:
        site.seen.append(bill)

    site.receive(charge)
    assert site.run(from_workflow({"cents": 500})) == [BILL]


def test_subscriber_may_normalize_message_of_workflow():
    class Capped(pydantic.BaseModel):
        cents: Annotated[int, pydantic.AfterValidator(lambda cents: min(cents, 9))]

    site = Site(billed)

    def charge(bill: Capped) -> None:
        site.seen.append(bill.cents)

    site.receive(charge)
    assert site.run(from_workflow(BILL)) == [9]


@pytest.mark.parametrize("hint", [Bill, Fee])
@pytest.mark.parametrize("may_change", [True, False])
def test_job_of_other_app_is_not_converted_twice(hint, may_change, monkeypatch):
    modify = AsyncClient.modify

    async def without_change(client, **parts):
        if any(decode_header(it.job_header).validated for it in parts.get("inserts", ())):
            raise raftq.PermissionDenied("this needs the permission change")
        return await modify(client, **parts)

    if not may_change:
        monkeypatch.setattr(AsyncClient, "modify", without_change)
    site = Site(billed, "stub")

    def charge(bill: hint) -> None:
        site.seen.append(bill.cents)

    site.receive(charge)
    site.run(from_workflow(BILL))
    assert site.seen == [600] if may_change else site.waits_with(TWICE)


def test_stub_refuses_result_that_it_would_convert_twice():
    def stub() -> Fee: ...

    def bill() -> Bill:
        return BILL

    with pytest.raises(TypeError, match=TWICE):
        result_of(stub, bill)


# --- generated types and values -----------------------------------------------------------------


class Color(Enum):
    RED = "red"
    BLUE = "blue"


class Size(Enum):
    SMALL = 1


# Each type is a pair: a hint, and a strategy for its values.
KEYS = st.sampled_from(
    [
        (str, st.text(max_size=3)),
        (int, st.integers(-9, 9)),
        (UUID, st.uuids()),
        (date, st.dates()),
        (Color, st.sampled_from(Color)),
    ]
)
LEAVES = KEYS | st.sampled_from(
    [
        (bool, st.booleans()),
        (float, st.floats(allow_nan=False, allow_infinity=False)),
        (Decimal, st.decimals(-99, 99, places=2)),
        (bytes, st.binary(max_size=3)),
        (datetime, st.datetimes(timezones=st.just(UTC))),
        (timedelta, st.timedeltas(timedelta(0), timedelta(9))),
        (Size, st.sampled_from(Size)),
        (Bill, st.builds(Bill, st.integers(0, 9))),
        (Fee, st.builds(Fee, cents=st.integers(0, 9))),
    ]
)


@st.composite
def nested(draw, types):
    (hint, values), (key, keys) = draw(types), draw(KEYS)
    record, items = make_dataclass("Record", [("item", hint)]), st.lists(values, max_size=2)
    containers = [
        (list[hint], items),
        (tuple[hint, ...], items.map(tuple)),
        (set[key], st.sets(keys, max_size=2)),
        (dict[key, hint], st.dictionaries(keys, values, max_size=2)),
        (hint | None, st.none() | values),
        (record, values.map(record)),
    ]
    return draw(st.sampled_from(containers))


@routes
@given(data=st.data())
def test_receiver_gets_what_was_sent_or_waits(route, data):
    hint, values = data.draw(st.recursive(LEAVES, nested, max_leaves=3))
    default, other, passed = data.draw(st.tuples(values, values, st.lists(values, max_size=1)))
    way = data.draw(st.sampled_from([directly, in_batch, from_workflow, by_schedule]))
    kind, has_hint = data.draw(st.tuples(st.sampled_from(["job", "workflow"]), st.booleans()))

    def fields(value: hint = default) -> None: ...

    def job(value=other) -> None:
        site.seen.append(value)

    def workflow(_flow, value=other) -> None:
        site.seen.append(value)

    site, function = Site(fields, route), job if kind == "job" else workflow
    function.__annotations__ |= {"value": hint} if has_hint else {}
    site.receive(function, kind)
    sent = passed[0] if passed else default
    converts = any(isinstance(part, Bill | Fee) for part in parts_in(sent))
    if passed and converts and way is not from_workflow:
        with pytest.raises(TypeError, match="would arrive as"):
            site.run(way(*passed))
    elif site.run(way(*passed), "1h" if way is by_schedule else 0):
        assert site.seen == [sent]
    else:
        assert converts or not has_hint
        assert site.waits_with(TWICE if has_hint else "give it a type hint")
