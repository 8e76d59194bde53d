"""Examples of each kind of typed value."""

import dataclasses
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from datetime import date, datetime, timedelta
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
import typing_extensions
from pydantic import BaseModel, Field
from pydantic.alias_generators import to_camel

T = TypeVar("T")
NINE = datetime(2030, 1, 7, 9, tzinfo=ZoneInfo("Europe/Berlin"))


class Charge(BaseModel):
    order: int


class Cancel(BaseModel):
    kind: Literal["cancel"] = "cancel"
    reason: str = ""


class Patch(BaseModel, frozen=True):
    name: str | None = None
    email: str | None = None
    ref: UUID = Field(default_factory=uuid4)


class Rating(BaseModel):
    stars: Literal[1, "a", None] = None  # noqa: PYI061 - the spelling under test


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
    """Like a SQLModel 0.0.59 table: only its constructor makes a usable row, and only ``model_validate`` validates."""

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


ARRIVES = {
    "time": (datetime, NINE),
    "times in a set": (set[datetime], {NINE}),
    "time as a key": (dict[datetime, datetime], {NINE: NINE}),
    "patch": (Patch, Patch(name="Ada")),
    "patch that clears": (Patch | None, Patch(email=None)),
    "patch that clears a literal": (Rating, Rating(stars=None)),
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
