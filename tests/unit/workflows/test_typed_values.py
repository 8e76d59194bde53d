"""Each kind of typed value, through each path: it arrives as it was sent, or its sender gets an error."""

import dataclasses
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from datetime import date, datetime, timedelta, tzinfo
from decimal import Decimal
from enum import Enum
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest
import typing_extensions
from pydantic import BaseModel, Field
from pydantic.alias_generators import to_camel

import raftq

T = TypeVar("T")
NINE = datetime(2030, 1, 7, 9, tzinfo=ZoneInfo("Europe/Berlin"))


class Charge(BaseModel):
    order: int


class Refund(BaseModel):
    order: int


class Card(Charge):
    number: str


class Cancel(BaseModel):
    kind: Literal["cancel"] = "cancel"
    reason: str = ""


class Patch(BaseModel, frozen=True):
    name: str | None = None
    email: str | None = None
    ref: UUID = Field(default_factory=uuid4)


class Color(Enum):
    RED = "red"


class Everything(BaseModel, alias_generator=to_camel, extra="allow"):
    begins_at: datetime
    patches: dict[int, list[Patch]]
    lasts: timedelta = timedelta(days=400)
    data: bytes = b"abc"
    price: Decimal = Decimal("1.10")
    color: Color = Color.RED
    amount: float | int = 1
    site: pydantic.HttpUrl = pydantic.HttpUrl("https://example.org/")
    recent: deque[datetime] = deque([NINE])
    file: Path = Path("a/b")


class Tree(BaseModel):
    children: list["Tree"] = []


class Order(BaseModel):
    dry_run: bool = Field(default=False, serialization_alias="dryRun")


class Login(BaseModel):
    password: pydantic.SecretStr


class Loose(BaseModel):
    when: str | date


class Taxed(BaseModel):
    cents: int

    @pydantic.field_validator("cents")
    @classmethod
    def add_tax(cls, cents: int) -> int:
        return cents * 119 // 100


class Tags(BaseModel):
    """Only its validator can undo its serializer."""

    names: list[str]

    @pydantic.field_serializer("names")
    def join(self, names: list[str]) -> str:
        return ",".join(names)

    @pydantic.field_validator("names", mode="before")
    @classmethod
    def split(cls, names: Any) -> Any:
        return names.split(",") if isinstance(names, str) else names


@dataclasses.dataclass
class Box(Generic[T]):
    item: T

    def __post_init__(self) -> None:
        self.label = f"box of {self.item}"


@dataclasses.dataclass
class Pickup:
    shop: int


@dataclasses.dataclass
class Delivery:
    street: str


@dataclasses.dataclass
class Scaled:
    size: int
    factor: dataclasses.InitVar[int] = 1


@attrs.frozen
class Visit:
    at: datetime


class Leg(msgspec.Struct, frozen=True, tag=True, rename="camel"):
    leaves_at: datetime


class Row(NamedTuple):
    at: datetime
    patch: Patch


class Form(TypedDict):
    patch: Patch


class Renamed(BaseModel):
    user_id: int = Field(validation_alias="userId")


class Strict(BaseModel, strict=True):
    at: datetime


class Offer(BaseModel):
    until: datetime | date


class Event(BaseModel, extra="allow"):
    meta: dict[str, Any]
    price: Taxed | None = None


class Parsed(BaseModel):
    day: Annotated[Any, pydantic.AfterValidator(lambda it: date.fromisoformat(str(it)))]


class Reply(BaseModel):
    """As in google-genai 3.12. ``BaseModel`` itself lacks attributes that its subclasses have."""

    parsed: BaseModel | None = None


class Choice(BaseModel):
    """The SDKs of openai (3.76) and anthropic make such models with ``construct``, whatever the server has sent."""

    reason: Literal["stop"]
    parts: list[Charge | Cancel] = []
    name: str = None


class Text(typing_extensions.TypedDict):
    text: str


class Image(typing_extensions.TypedDict):
    url: str


class Message(typing_extensions.TypedDict):
    """pydantic 2.14 reads an ``Iterable`` as an iterator, even if it is a string under this union."""

    content: str | Iterable[Text | Charge]


class Table(BaseModel):
    """Like a table of SQLModel 0.0.59: only its constructor makes a usable row, and only ``model_validate`` validates."""

    model_config = {"table": True}
    at: datetime
    note: str = ""

    def __init__(self, **fields: Any) -> None:
        self.__setstate__(self.model_construct(**fields).__getstate__())
        vars(self)["_owner"] = id(self)

    def __iter__(self):
        assert vars(self)["_owner"] == id(self)
        return super().__iter__()

    @classmethod
    def model_validate(cls, obj):
        return cls(**obj | {"at": datetime.fromisoformat(obj["at"])})


class Summer(tzinfo):
    """A zone without a name, whose offset varies."""

    def utcoffset(self, moment):
        return moment and timedelta(hours=1 + (4 <= moment.month <= 10))

    dst = tzname = lambda *_: None


def shape(value: Any) -> Any:
    """Return all that an application can see of a value, of which ``==`` ignores some."""
    if isinstance(value, datetime):
        return value.isoformat(), str(value.tzinfo)
    if isinstance(value, BaseModel):
        return type(value), sorted(value.model_fields_set), shape(dict(value))
    if name := {Box: "__dict__", Visit: "at", Leg: "leaves_at"}.get(type(value)):
        return type(value), shape(getattr(value, name))
    if isinstance(value, Mapping):
        return [shape(item) for item in value.items()]
    if isinstance(value, list | tuple | set | deque):
        return type(value), [shape(item) for item in value]
    return type(value), value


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

ARRIVES = {
    "time": (datetime, NINE),
    "times in a set": (set[datetime], {NINE}),
    "time as a key": (dict[datetime, datetime], {NINE: NINE}),
    "patch": (Patch, Patch(name="Ada")),
    "patch that clears": (Patch | None, Patch(email=None)),
    "patches in a set": (set[Patch], {Patch(name="Ada")}),
    "nested models": (
        Everything,
        Everything(beginsAt=NINE, patches={1: [Patch(), Patch(name="Ada")]}, more=[1]),
    ),
    "recursive model": (Tree, Tree(children=[Tree()])),
    "root model": (pydantic.RootModel[list[datetime]], pydantic.RootModel[list[datetime]]([NINE])),
    "union": (list[Charge | Cancel], [Cancel(), Charge(order=1)]),
    "serializer and validator": (Tags, Tags(names=["a", "b"])),
    "generic dataclass": (Box[Patch], Box(Patch(name="Ada"))),
    "attrs": (Visit, Visit(NINE)),
    "struct": (Leg, Leg(NINE)),
    "named tuple": (Row, Row(NINE, Patch())),
    "typed dict": (Form, {"patch": Patch()}),
    "constraint": (Annotated[list[Patch], Field(min_length=1)], [Patch()]),
    "alias for output": (Order, Order(dry_run=True)),
    "alias for input": (list[Renamed], [Renamed(userId=1)]),
    "strict model": (Strict, Strict(at=NINE)),
    "date or time": (list[Offer], [Offer(until=NINE.date()), Offer(until=NINE)]),
    "type of pydantic": (pydantic.IPvAnyAddress, IPv4Address("192.0.2.1")),
    "validator of Any": (Parsed, Parsed(day="2030-01-07")),
    "iterables": (list[Message], [{"content": "hello"}, {"content": [{"text": "hello"}]}]),
    "typed dicts": (Image | Text, {"text": "hello"}),
    "default of another type": (Choice, Choice(reason="stop")),
    "union of dataclasses": (Pickup | Delivery, Delivery("Elm Street")),
    "class that only pydantic reads": (list[IPv4Address], [IPv4Address("192.0.2.1")]),
    "counter": (Counter[str], Counter("aab")),
    "field for any model": (Reply, Reply()),
    "init var": (Scaled, Scaled(2)),
    "row": (Table, Table(at=NINE)),
    "unlike items": (
        dict[str, list[Patch | None]],
        {"a": [Patch()], "b": [Patch(name="Ada"), None, Patch()], "c": [Patch()], "d": []},
    ),
    "like the stored form": (dict[str, Any], {"#meta": {}, "value": 1}),
}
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
