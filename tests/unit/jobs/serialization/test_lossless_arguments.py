"""Arguments and results survive the JSON round trip without data loss."""

import dataclasses
from collections import OrderedDict
from collections.abc import Callable, Iterable
from datetime import UTC, date, datetime, time, timedelta
from itertools import count
from typing import Any, ClassVar
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

from raftq import App, JobFailed, Reject
from raftq.jobs.definition import spec_of
from raftq.wire.job_header import decode_header

BERLIN = ZoneInfo("Europe/Berlin")


class Animal(pydantic.BaseModel):
    name: str


class Dog(Animal):
    chip: int


class Home(pydantic.BaseModel):
    pet: Animal


class User(pydantic.BaseModel):
    name: str
    password_hash: str | None = pydantic.Field(default=None, exclude=True)


def hidden(default: object, value: object) -> pydantic.BaseModel:
    """Make a model with a field that is not written."""
    field: Any = (Any, pydantic.Field(default=default, exclude=True))
    return pydantic.create_model("Hidden", field=field)(field=value)


def holding(hint: Any, value: object) -> tuple[Any, pydantic.BaseModel]:
    """Make a model with one field, and an instance of it."""
    model = pydantic.create_model("Holder", field=(hint, ...))
    return model, model(field=value)


class Account(pydantic.BaseModel):
    _cents: int = 0

    def paid(self, cents: int) -> "Account":
        self._cents = cents
        return self


class Price(pydantic.BaseModel):
    euros: float

    @pydantic.field_serializer("euros")
    def for_people(self, euros: float) -> int:
        return round(euros)


@dataclasses.dataclass(frozen=True)
class Shape:
    width: int
    seen: datetime | None = None


@dataclasses.dataclass(frozen=True)
class Box(Shape):
    height: int = 0


@dataclasses.dataclass
class Cached:
    number: int
    cache: dict[int, int] = dataclasses.field(default_factory=dict, compare=False)
    made_as: int = dataclasses.field(init=False, compare=False, default_factory=count().__next__)


class Event(msgspec.Struct, frozen=True, rename="camel"):
    begins_at: datetime


class Meeting(pydantic.BaseModel):
    begins_at: datetime
    model_config = pydantic.ConfigDict(frozen=True)


class Tagged(msgspec.Struct, tag=True):
    number: int


class Computed(pydantic.BaseModel):
    euros: int

    @pydantic.computed_field  # type: ignore[prop-decorator]
    @property
    def cents(self) -> int:
        return 100 * self.euros


@attrs.define
class Secretive:
    a: int
    _b: int = 3


def sent(hint: Any, value: object) -> Any:
    """Enqueue a value for a function with this type hint, and return what the function receives."""
    app, got = App("/shop"), list[object]()

    def take(value: Any) -> None:
        got.append(value)

    take.__annotations__["value"] = hint
    with app.inline():
        app.job(take).enqueue(value)
    return got[0]


@pytest.mark.parametrize(
    ("hint", "value", "text"),
    [
        (Animal, Dog(name="Rex", chip=7), "this Dog would arrive as Animal, without chip"),
        (Home, Home(pet=Dog(name="Rex", chip=7)), r"value\.pet: this Dog would arrive as Animal"),
        (Animal, {"name": "Rex", "chip": 7}, "Animal has no field chip"),
        (User, User(name="Ada", password_hash="x1"), r"value\.password_hash would be lost"),
        (Home, {"pet": {"name": "Rex", "chip": 7}}, r"value\.pet: Animal has no field chip"),
        (*holding(list[int] | tuple[int, ...], (1,)), r"\(1,\) would arrive as \[1\]"),
        (*holding(dict[str | date, int], {date.min: 1}), "would arrive as '0001"),
        (*holding(set[str | date], {date.min}), "would arrive as '0001"),
        (*holding(Iterable[int], [1]), "an iterator can be read only once"),
        (float, 2**60 + 1, "would arrive as 1.15"),
        (Price, Price(euros=1.6), r"1\.6 would arrive as 2\.0"),
        (Shape, Box(1), "this Box would arrive as Shape"),
        (list[Shape], [Shape(1), Box(1)], r"value\[1\]: this Box would arrive as Shape"),
        (set[Shape], {Box(1)}, "this Box would arrive as Shape"),
        (dict[str, Shape], {"a": Box(1)}, r"value\.a: this Box"),
        (Secretive, Secretive(1, 2), r"value\._b: 2 would arrive as 3"),
    ],
)
def test_encode_rejects_lossy_value(hint: Any, value: object, text: str) -> None:
    with pytest.raises(TypeError, match=text):
        sent(hint, value)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Dog, Dog(name="Rex", chip=7)),
        (User, User(name="Ada")),
        (Account, Account()),
        (set[int], {1, 2}),
        (Animal | None, Animal(name="Rex")),
        (Cached, Cached(1, {1: 2})),
        (dict[int, str], {1: "a"}),
        (float, 1),
        (list[float], [1, 2.5]),
        (Box, Box(1, None, 2)),
    ],
)
def test_encode_round_trips_lossless_value(hint: Any, value: object) -> None:
    assert sent(hint, value) == value


@pytest.mark.parametrize(
    ("default", "value"),
    [
        ("admin", None),
        (0, 2.5),
        ("never", time(9)),
        ([], ["a"]),
        (["a"], []),
        ({1}, {2}),
        ({}, {1: 2}),
        ({"a": 1}, {}),
        (datetime(2030, 1, 1, tzinfo=UTC), datetime(2030, 1, 1, tzinfo=BERLIN)),
        (time(9), time(10)),
    ],
)
def test_encode_rejects_field_that_would_revert_to_default(default: object, value: object) -> None:
    model = hidden(default, value)
    with pytest.raises(TypeError, match=r"value\.field"):
        sent(type(model), model)


def test_encode_omits_private_attribute() -> None:
    assert sent(Account, Account().paid(5)) == Account()


def test_encode_omits_excluded_field_under_any() -> None:
    assert sent(dict, {"user": User(name="Ada", password_hash="x1")}) == {"user": {"name": "Ada"}}
    assert sent(Any, Secretive(1, 2)) == {"a": 1}


def test_encode_rejects_subclass_of_dataclass_that_compares_by_id() -> None:
    @dataclasses.dataclass
    class Entity:
        id: int
        __hash__ = None  # type: ignore[assignment]

        def __eq__(self, other: object) -> bool:
            return bool(self.id == other.id)

    @dataclasses.dataclass(eq=False)
    class Named(Entity):
        name: str

    with pytest.raises(TypeError, match="without name"):
        sent(Entity, Named(1, "Ada"))


def test_encode_keeps_fold_of_ambiguous_datetime() -> None:
    assert sent(datetime, datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=BERLIN)).fold == 1


@pytest.mark.parametrize("value", [Tagged(1), Computed(euros=1)])
def test_encode_accepts_model_as_complete_dict(value: Any) -> None:
    written = value.model_dump() if isinstance(value, Computed) else msgspec.to_builtins(value)
    assert sent(type(value), written) == value


@pytest.mark.parametrize(
    ("hint", "value", "find"),
    [
        (datetime, datetime(2030, 3, 30, 12, tzinfo=BERLIN), lambda value: value),
        (list[datetime], [datetime(2030, 3, 30, 12, tzinfo=BERLIN)], lambda value: value[0]),
        (Shape, Shape(1, datetime(2030, 3, 30, 12, tzinfo=BERLIN)), lambda value: value.seen),
        (Event, Event(datetime(2030, 3, 30, 12, tzinfo=BERLIN)), lambda value: value.begins_at),
        (
            dict[str, tuple[Meeting, int]],
            {"a": (Meeting(begins_at=datetime(2030, 3, 30, 12, tzinfo=BERLIN)), 1)},
            lambda value: value["a"][0].begins_at,
        ),
    ],
)
def test_encode_keeps_datetime_zone(
    hint: Any, value: object, find: Callable[[Any], datetime]
) -> None:
    arrived = sent(hint, value)
    assert arrived == value
    tomorrow = find(arrived) + timedelta(days=1)
    # The clocks change that night.
    assert (tomorrow.hour, tomorrow.astimezone(UTC).hour) == (12, 10)


def test_encode_keeps_zone_in_dict_for_record() -> None:
    noon = datetime(2030, 3, 30, 12, tzinfo=BERLIN)
    assert sent(Meeting, {"begins_at": noon}).begins_at.tzinfo is BERLIN


def test_encode_keeps_each_zone_in_large_dict() -> None:
    zones = [UTC, *[BERLIN] * 120, ZoneInfo("Asia/Tokyo")]
    times = {key: datetime(2030, 1, 1, tzinfo=zone) for key, zone in enumerate(zones)}
    assert [it.tzinfo for it in sent(dict[int, datetime], times).values()] == zones


def test_encode_keeps_offset_of_datetime_beyond_utc_range() -> None:
    never = datetime.max.replace(tzinfo=ZoneInfo("America/New_York"))
    assert sent(datetime, never).isoformat() == never.isoformat()


def test_encode_keeps_time_of_day_zone() -> None:
    assert sent(time, time(12, tzinfo=BERLIN)) == time(12, tzinfo=BERLIN)


def test_job_result_round_trips_or_job_fails() -> None:
    app = App("/shop")

    @app.job(keep="1h")
    def adopt() -> Animal:
        return Dog(name="Rex", chip=7)

    @app.job(keep="1h")
    def meet() -> list[datetime]:
        return [datetime(2030, 3, 30, 12, tzinfo=BERLIN)]

    with app.inline():
        with pytest.raises(Reject, match="this Dog would arrive as Animal"):
            adopt.enqueue()
        with pytest.raises(JobFailed):
            next(app.jobs("failed")).result()
        assert meet.enqueue().result()[0].tzinfo is BERLIN


def test_decode_tolerates_invalid_zone_metadata() -> None:
    app = App("/shop")

    @app.job
    def take(when: datetime | None = None) -> None: ...

    for shape in ("odd", {"zone": "Moon/Base"}, {"parts": {"year": 3}}, {"zone": 7}):
        value = {"when": "2030-01-01T00:00:00Z"}
        header = decode_header({"meta": {"when": {"shapes": [shape]}}})
        assert (
            spec_of(take).arguments.decode(value, lambda _type, given: given, header)[0][0].year
            == 2030
        )


def test_encode_lets_type_hint_convert_dict_keys() -> None:
    assert sent(dict[int, str], {"1": "a"}) == {1: "a"}
    assert sent(dict[UUID, int], {str(UUID(int=7)): 1}) == {UUID(int=7): 1}
    with pytest.raises(TypeError, match="this Box would arrive as Shape"):
        sent(dict[int, Shape], {"1": Box(1)})


def test_encode_rejects_none_as_field_name() -> None:
    with pytest.raises(TypeError, match="Shape has no field None"):
        sent(Shape, {"width": 1, "None": 2})


def test_encode_accepts_converted_key_in_other_spelling() -> None:
    text = "2024-01-01T00:00:00Z"
    assert sent(dict[datetime, int], {text: 1}) == {datetime(2024, 1, 1, tzinfo=UTC): 1}
    with pytest.raises(TypeError, match="this Box would arrive as Shape"):
        sent(dict[datetime, Shape], {text: Box(1)})


def test_encode_accepts_set_with_ambiguous_datetime() -> None:
    moment = datetime(2024, 10, 27, 2, 30, tzinfo=BERLIN)
    assert sent(set[datetime], {moment}) == {moment}


@pytest.mark.parametrize(
    ("hint", "value"), [(list[bytes], ["abcd"]), (dict[str, bytes], {"a": "abcd"})]
)
def test_encode_rejects_str_for_bytes(hint: Any, value: object) -> None:
    with pytest.raises(TypeError, match="Expected `bytes`, got `str`"):
        sent(hint, value)


def test_encode_rejects_str_for_bytes_in_key_or_set() -> None:
    with pytest.raises(TypeError, match="Expected `bytes`, got `str`"):
        sent(dict[bytes, int], {"abcd": 1})
    with pytest.raises(TypeError, match="Expected `bytes`, got `str`"):
        sent(set[bytes], {"abcd"})
    assert sent(dict[bytes, int], {b"abcd": 1}) == {b"abcd": 1}


def test_encode_converts_keys_of_reordered_dict() -> None:
    reordered = OrderedDict({1: "a", 2: "b"})
    reordered.move_to_end(1)
    assert sent(Any, reordered) == {"1": "a", "2": "b"}


def test_encode_ignores_class_variables() -> None:
    @dataclasses.dataclass
    class Plugin:
        _registry: ClassVar[dict[str, str]] = {}
        name: str

    assert sent(Any, Plugin("a")) == {"name": "a"}


def test_encode_rejects_subclass_of_fieldless_dataclass() -> None:
    @dataclasses.dataclass
    class Shape:
        corners: ClassVar[int] = 0

    @dataclasses.dataclass
    class Circle(Shape):
        radius: int

    with pytest.raises(TypeError, match="without radius"):
        sent(Shape, Circle(1))
