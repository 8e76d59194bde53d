"""Hard cases for a value that a workflow stores before a deploy, and replays after it.

Each function defines the classes of one release. It returns a step's return type hint, a function that makes the
result, and what must happen: a condition on the replayed value (and on the original), or ``Refused``, or ``Waits``.
"""

import collections
import enum
import ipaddress
import pathlib
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import InitVar, dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from types import SimpleNamespace
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypedDict, TypeVar
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field, PrivateAttr, model_validator
from pydantic.alias_generators import to_camel

T = TypeVar("T")
CASES: dict[str, Callable[[], tuple[Any, Any, Any]]] = {}
release = SimpleNamespace(is_new=False)


class Refused(NamedTuple):
    """The step fails when it returns."""

    reason: str


class Waits(NamedTuple):
    """The workflow waits for compatible code."""

    reason: str


def case(function):
    CASES[function.__name__] = function
    return function


def fresh(value):
    """Stand in for ``FutureDatetime``: the time passes with the deploy."""
    if release.is_new:
        raise ValueError("it has passed")
    return value


Tax = Annotated[int, AfterValidator(lambda cents: cents * 119 // 100)]


@dataclass(frozen=True, slots=True)
class Tree:
    children: "tuple[Tree, ...]" = ()
    by_id: "dict[int, Tree | None] | None" = None

    def __post_init__(self):
        fresh(self)


@case
def union_member_gains_fields():
    class Paid(BaseModel):
        id: str
        if release.is_new:
            fee: int = 0
            currency: str = "EUR"

    class Declined(BaseModel):
        id: str
        reason: str | None = None

    return Paid | Declined, lambda: Paid(id="p"), lambda it, _: type(it) is Paid


@case
def nested_union_member_gains_fields():
    class Paid(BaseModel):
        id: str
        if release.is_new:
            fee: int = 0
            currency: str = "EUR"

    class Declined(BaseModel):
        id: str
        reason: str | None = None

    class Value(BaseModel):
        outcome: Paid | Declined

    return Value, lambda: Value(outcome=Paid(id="p")), lambda it, _: type(it.outcome) is Paid


@case
def union_member_after_its_twin():
    class Paid(BaseModel):
        id: str
        if release.is_new:
            fee: int = 0
            currency: str = "EUR"

    class Declined(BaseModel):
        id: str
        reason: str | None = None

    return Declined | Paid, lambda: Paid(id="p"), Refused("Paid would arrive as Declined")


@case
def validated_union_member_after_its_twin():
    class Paid(BaseModel):
        id: Annotated[str, AfterValidator(str.strip)]
        if release.is_new:
            fee: int = 0
            currency: str = "EUR"

    class Declined(BaseModel):
        id: Annotated[str, AfterValidator(str.strip)]
        reason: str | None = None

    return Declined | Paid, lambda: Paid(id="p"), Refused("Paid would arrive as Declined")


@case
def other_union_member_gains_the_key():
    class Paid(BaseModel):
        id: str
        if release.is_new:
            reason: str | None = None

    class Declined(BaseModel):
        id: str
        reason: str | None = None

    return (
        Paid | Declined,
        lambda: Declined(id="p"),
        Waits("a stored Declined would now be read as Paid"),
    )


@case
def union_is_reordered():
    class Paid(BaseModel):
        id: str
        if release.is_new:
            fee: int = 0
            currency: str = "EUR"

    class Declined(BaseModel):
        id: str
        reason: str | None = None

    return (
        Declined | Paid if release.is_new else Paid | Declined,
        lambda: Paid(id="p"),
        Waits("a stored Paid would now be read as Declined"),
    )


@case
def validator_refuses_union_member():
    class Paid(BaseModel):
        id: Annotated[str, AfterValidator(fresh)]
        if release.is_new:
            fee: int = 0

    class Declined(BaseModel):
        id: str
        reason: str | None = None

    return Paid | Declined, lambda: Paid(id="p"), lambda it, _: type(it) is Paid


@case
def migration_beside_false_null():
    class Value(BaseModel):
        note: str = None
        to: (
            Annotated[
                list[str],
                BeforeValidator(lambda value: [value] if isinstance(value, str) else value),
            ]
            if release.is_new
            else str
        )

    return Value, lambda: Value(to="ada"), lambda it, _: it.to == ["ada"]


@case
def required_field_beside_false_null():
    class Value(BaseModel):
        note: str = None
        if release.is_new:
            x: int

    return Value, Value, Waits("x: Field required")


@case
def output_alias_changes():
    class Value(BaseModel):
        first_name: str = Field("", serialization_alias="b" if release.is_new else "a")

    return Value, lambda: Value(first_name="m"), lambda it, _: it.first_name == "m"


@case
def new_default_is_validated():
    class Value(BaseModel):
        a: int
        if release.is_new:
            fee: Decimal = Field("1.50", validate_default=True)

    return Value, lambda: Value(a=1), lambda it, _: it.fee == Decimal("1.50")


@case
def validator_computes_new_field():
    class Value(BaseModel):
        total: int
        if release.is_new:
            cents: int = 0

            @model_validator(mode="before")
            @classmethod
            def adjust(cls, given):
                return {"cents": given["total"] * 100} | given

    return Value, lambda: Value(total=5), lambda it, _: it.cents == 500


@case
def post_init_computes_new_field():
    @dataclass
    class Value:
        a: int
        if release.is_new:
            tags: list | None = None

            def __post_init__(self):
                self.tags = self.tags or []

    return Value, lambda: Value(1), lambda it, _: it.tags == []


@case
def private_attribute():
    class Value(BaseModel):
        a: int
        _seen: float = PrivateAttr(default_factory=time.monotonic)

    return Value, lambda: Value(a=1), lambda it, _: it.a == 1


@case
def expired():
    class Value(BaseModel):
        a: Annotated[int, AfterValidator(fresh)]

    return Value, lambda: Value(a=1), lambda it, _: it.a == 1


@case
def expired_new_field():
    class Value(BaseModel):
        a: Annotated[int, AfterValidator(fresh)]
        if release.is_new:
            r: UUID = Field(default_factory=uuid4)

    return Value, lambda: Value(a=1), lambda it, _: it.a == 1


@case
def tax():
    class Item(BaseModel):
        a: Tax

    class Value(BaseModel):
        i: list[Item]

    return Value, lambda: Value(i=[Item(a=100)]), lambda it, _: it.i[0].a == 119


@case
def tax_new_field():
    class Value(BaseModel):
        a: Tax
        if release.is_new:
            b: int = 0

    return Value, lambda: Value(a=100), lambda it, _: it.a == 119


@case
def tax_one_field_added_and_one_removed():
    class Value(BaseModel):
        a: Tax
        if release.is_new:
            b: int = 0
        else:
            c: int = 0

    return Value, lambda: Value(a=100), lambda it, _: it.a == 119


@case
def tax_inherited_v1():
    class Parent(BaseModel):
        a: int
        b: int

        @pydantic.validator("a")
        def adjust(cls, value):  # noqa: N805
            return value + 1

        @pydantic.field_validator("b")
        @classmethod
        def adjust_other(cls, value):
            return value + 1

        @pydantic.root_validator(pre=True)
        def check(cls, value):  # noqa: N805
            return fresh(value)

    class Value(Parent):
        pass

    return Value, lambda: Value(a=1, b=1), lambda it, _: it.a == it.b == 2


@case
def plain_validator_expired():
    class Value(BaseModel):
        a: Annotated[int, pydantic.PlainValidator(fresh)]

    return Value, lambda: Value(a=1), Waits("it has passed")


@case
def custom_init():
    class Value(BaseModel):
        a: int

        def __init__(self, **fields):
            super().__init__(a=fields["a"] + 1)

    return Value, lambda: Value(a=1), lambda it, _: it.a == 2


@case
def private_from_validator():
    class Value(BaseModel):
        a: int
        _d: int = 0

        @model_validator(mode="after")
        def adjust(self):
            self._d = 2 * self.a
            return self

    return Value, lambda: Value(a=1), lambda it, _: it._d == 2


@case
def enum_member_removed():
    kind = enum.Enum("E", {"b": "b"} if release.is_new else {"a": "a", "b": "b"})

    class Value(BaseModel):
        e: kind

    return Value, lambda: Value(e=kind.a), Waits("Input should be 'b'")


@case
def enum_member_renamed():
    kind = enum.Enum("E", {"b": "b"} if release.is_new else {"a": "a"})

    class Value(BaseModel):
        e: Annotated[kind, BeforeValidator(lambda value: "b" if release.is_new else value)]

    return Value, lambda: Value(e=kind.a), lambda it, _: it.e is kind.b


@case
def nested_model_post_init_expired():
    class Item(BaseModel):
        a: int

        def model_post_init(self, _):
            fresh(1)

    class Value(BaseModel):
        i: Item

    return Value, lambda: Value(i=Item(a=1)), lambda it, _: type(it.i) is Item


@case
def tightened_constraint():
    class Value(BaseModel):
        a: int = Field(gt=5 if release.is_new else 0)

    return Value, lambda: Value(a=1), lambda it, _: it.a == 1


@case
def built_in_types():
    class Value(BaseModel, use_enum_values=True):
        u: pydantic.HttpUrl
        p: pathlib.Path
        i: ipaddress.IPv4Address
        r: re.Pattern
        b: pydantic.Base64Bytes
        j: pydantic.Json[list[int]]
        k: collections.Counter[str]
        s: Sequence[int]
        z: ZoneInfo
        type: str = "t"
        default: Tax = 1

    return (
        Value,
        lambda: Value(
            u="http://a.org",
            p="a",
            i="1.1.1.1",
            r="a",
            b="YQ==",
            j="[1]",
            k={"a": 1},
            s=(1,),
            z="UTC",
            default=100,
        ),
        lambda it, _: it.b == b"a" and it.u.host and (it.j == [1]) and (it.default == 119),
    )


@case
def sdk_inexact():
    class Value(BaseModel):
        r: Literal["stop"]
        n: int

    return Value, lambda: Value.model_construct(r="new", n=None), lambda it, _: it.r == "new"


@case
def sdk_inexact_upgraded():
    class Value(BaseModel):
        r: Literal["stop"]
        n: int
        if release.is_new:
            x: int | None = None

    return Value, lambda: Value.model_construct(r="new", n=None), lambda it, _: it.r == "new"


@case
def model_lacks_a_field():
    class Value(BaseModel):
        a: int
        n: int

    return Value, lambda: Value.model_construct(a=1), Refused("n: Field required")


@case
def dataclass_false_null():
    @dataclass
    class Value:
        a: str = None

    return Value, Value, lambda it, _: it.a is None


@case
def dataclass_none_for_str():
    @dataclass
    class Value:
        a: str

    return Value, lambda: Value(None), lambda it, _: it.a is None


@case
def dataclass_float_for_int():
    @dataclass
    class Value:
        a: int

    return Value, lambda: Value(1.5), lambda it, _: it.a == 1.5


@case
def dataclass_post_init_stamps():
    @dataclass
    class Value:
        a: str = ""

        def __post_init__(self):
            self.a = uuid4().hex

    return Value, Value, lambda it, old: it.a == old.a


@case
def dataclass_no_init_id():
    @dataclass
    class Value:
        a: str = field(init=False)

        def __post_init__(self):
            self.a = uuid4().hex

    return Value, Value, lambda it, old: it.a == old.a


@case
def dataclass_no_init_factory():
    @dataclass
    class Value:
        a: UUID = field(init=False, default_factory=uuid4)

    return Value, Value, lambda it, old: it.a == old.a


@case
def dataclass_in_a_model_no_init_factory():
    @dataclass
    class Item:
        a: UUID = field(init=False, default_factory=uuid4)

    class Value(BaseModel):
        i: Item

    return Value, lambda: Value(i=Item()), lambda it, old: it.i.a == old.i.a


@case
def dataclass_post_init_expired():
    @dataclass
    class Value:
        a: int

        def __post_init__(self):
            fresh(1)

    return Value, lambda: Value(1), lambda it, _: it.a == 1


@case
def dataclass_post_init_reads_the_clock():
    @dataclass
    class Value:
        late: bool = False

        def __post_init__(self):
            self.late = release.is_new

    return Value, Value, lambda it, _: not it.late


@case
def model_post_init_reads_the_clock():
    class Value(BaseModel):
        late: bool = False

        def model_post_init(self, _):
            self.late = release.is_new

    return Value, Value, lambda it, _: not it.late


@case
def attrs_converter():
    @attrs.define
    class Value:
        a: int = attrs.field(converter=lambda value: value + 1)

    return Value, lambda: Value(1), lambda it, _: it.a == 2


@case
def equal_by_id_subclass():
    class Value(BaseModel):
        id: int
        __hash__ = None

        def __eq__(self, other):
            return self.id == other.id

    class Child(Value):
        x: int

    return Value, lambda: Child(id=1, x=2), Refused("without x")


@case
def zone_and_set_fields_new_field():
    class Value(BaseModel):
        at: datetime
        n: int = 0
        if release.is_new:
            x: int = 0

    return (
        Value,
        lambda: Value(at=datetime(2030, 1, 1, tzinfo=ZoneInfo("Asia/Tokyo"))),
        lambda it, _: it.at.tzinfo.key and it.model_fields_set == {"at"},
    )


@case
def recursive_validator():
    class Value(BaseModel):
        a: Tax
        k: list["Value"] = []

    return Value, lambda: Value(a=100, k=[Value(a=100)]), lambda it, _: it.k[0].a == 119


@case
def generic_model():
    class Box(BaseModel, Generic[T]):
        x: T
        a: Tax

    return Box[Tax], lambda: Box[Tax](x=100, a=100), lambda it, _: it.x == it.a == 119


@case
def root_model_post_init():
    class Value(pydantic.RootModel[list[Tax]]):
        _n: int = 0

        def model_post_init(self, _):
            self._n = len(self.root)

    return Value, lambda: Value([100]), lambda it, _: it.root == [119] and it._n == 1


@case
def tagged_union_validators():
    class Card(BaseModel):
        k: Literal["a"] = "a"

        @model_validator(mode="after")
        def adjust(self):
            return fresh(self)

    class Cash(BaseModel):
        k: Literal["c"] = "c"

    return (
        list[Annotated[Cash | Card, Field(discriminator="k")]],
        lambda: [Card(), Cash()],
        lambda it, _: type(it[0]) is Card,
    )


@case
def union_by_constraints():
    class Card(BaseModel):
        n: pydantic.PositiveInt

    class Cash(BaseModel):
        n: pydantic.NegativeInt

    return Card | Cash, lambda: Cash(n=-1), lambda it, _: type(it) is Cash


@case
def serializer_and_validator_new_field():
    class Value(BaseModel):
        a: Annotated[
            list[str],
            pydantic.PlainSerializer(",".join),
            BeforeValidator(lambda value: value.split(",") if isinstance(value, str) else value),
        ]
        if release.is_new:
            r: UUID = Field(default_factory=uuid4)

    return Value, lambda: Value(a=["a", "b"]), lambda it, _: it.a == ["a", "b"]


@case
def serializer_and_validator_beside_tax():
    class Value(BaseModel):
        a: Annotated[
            list[str],
            pydantic.PlainSerializer(",".join, return_type=str),
            BeforeValidator(lambda value: value.split(",") if isinstance(value, str) else value),
        ]
        t: Tax

    return Value, lambda: Value(a=["a", "b"], t=100), Refused("119 would arrive as 141")


@case
def deploy_adds_a_normalizer_and_a_derived_field():
    """As the reference warns, the new field is not computed."""

    class Value(BaseModel):
        e: Annotated[str, AfterValidator(str.lower if release.is_new else str)]
        if release.is_new:
            n: int = 0

            @model_validator(mode="after")
            def adjust(self):
                self.n = len(self.e)
                return self

    return Value, lambda: Value(e="Ab"), lambda it, _: (it.e, it.n) == ("Ab", 0)


@case
def versioned_migration_in_place():
    class Value(BaseModel):
        n: int
        if release.is_new:
            v: int = 2

            @model_validator(mode="before")
            @classmethod
            def adjust(cls, given):
                return given if "v" in given else {"n": given["n"] * 100}

    return Value, lambda: Value(n=5), lambda it, _: it.n == 500


@case
def new_field_with_a_set():
    class Value(BaseModel):
        s: set[str]
        if release.is_new:
            t: Annotated[str, AfterValidator(str.upper)] = Field("a", validate_default=True)

    return Value, lambda: Value(s=set("abcdefgh")), lambda it, _: it.t == "A"


@case
def class_renamed():
    model = pydantic.create_model("N" if release.is_new else "O", a=(Tax, ...))
    return model, lambda: model(a=100), lambda it, _: it.a == 119


@case
def int_becomes_float():
    class Value(BaseModel):
        a: float if release.is_new else int

    return Value, lambda: Value(a=1), lambda it, _: type(it.a) is float


@case
def extra_forbid_field_removed():
    class Value(BaseModel, extra="forbid"):
        a: int
        if not release.is_new:
            b: int = 0

    return Value, lambda: Value(a=1), Waits("Extra inputs")


@case
def camel_case_validate_assignment():
    class Value(BaseModel, alias_generator=to_camel, validate_assignment=True, extra="allow"):
        a_b: Tax
        _p: int = 1

    return (
        Value,
        lambda: Value(aB=100, z=1),
        lambda it, _: it.a_b == 119 and it.z == 1 and (it._p == 1),
    )


@case
def alias_path():
    class Value(BaseModel):
        a: int = Field(validation_alias=pydantic.AliasPath("x", 0))

    return Value, lambda: Value(x=[1]), lambda it, _: it.a == 1


@case
def input_alias_wrap_validator():
    class Value(BaseModel):
        a: int = Field(0, validation_alias="x")
        if release.is_new:
            b: int = 0

        @model_validator(mode="wrap")
        @classmethod
        def adjust(cls, given, handler):
            return handler(given)

    return Value, lambda: Value(x=1), lambda it, _: it.a == 1


@case
def output_alias_in_a_struct():
    class Item(BaseModel):
        a: int = Field(serialization_alias="b")

    class Value(msgspec.Struct):
        i: Item

    return Value, lambda: Value(Item(a=1)), Refused("pydantic cannot validate")


@case
def recursive_dataclass_post_init():
    return (
        Tree,
        lambda: Tree((Tree(),), {1: Tree(), 2: None}),
        lambda it, _: type(it.by_id[1]) is Tree,
    )


@case
def dataclass_in_a_typed_dict_post_init():
    @dataclass
    class Item:
        a: int

        def __post_init__(self):
            fresh(1)

    class Value(TypedDict):
        i: Item

    return Value, lambda: {"i": Item(1)}, lambda it, _: it["i"].a == 1


@case
def struct_post_init_reads_the_clock():
    class Value(msgspec.Struct):
        late: bool = False

        def __post_init__(self):
            self.late = release.is_new

    return Value, Value, lambda it, _: not it.late


@case
def attrs_post_init_id():
    @attrs.define
    class Value:
        a: str = attrs.field(init=False)

        def __attrs_post_init__(self):
            self.a = uuid4().hex

    return Value, Value, lambda it, old: it.a == old.a


@case
def init_var():
    @dataclass
    class Value:
        x: InitVar[int]
        a: int = 0

        def __post_init__(self, x):
            self.a = x

    return Value, lambda: Value(3), lambda it, _: it.a == 3


@case
def dataclass_digits_for_int():
    @dataclass
    class Value:
        a: int

    return Value, lambda: Value("3"), lambda it, _: int(it.a) == 3


@case
def dataclass_text_for_date():
    @dataclass
    class Value:
        a: date

    return Value, lambda: Value("2030-01-01"), lambda it, _: it.a.year == 2030


@case
def sdk_digits_for_int():
    class Value(BaseModel):
        a: int
        b: str

    return (
        Value,
        lambda: Value.model_construct(a="3", b=None),
        Refused("b: Input should be a valid string"),
    )


@case
def excluded_client():
    class Value(BaseModel):
        a: int
        c: Any = Field(None, exclude=True)

    return Value, lambda: Value(a=1), lambda it, _: it.a == 1


@case
def serialize_as_any():
    class Item(BaseModel):
        a: int

    class Value(BaseModel):
        i: pydantic.SerializeAsAny[Item]

    return Value, lambda: Value(i=Item(a=1)), lambda it, _: type(it.i) is Item


@case
def set_of_models_with_private_attribute():
    class Item(BaseModel, frozen=True):
        a: Tax
        _t: float = PrivateAttr(default_factory=time.monotonic)

    return (
        set[Item],
        lambda: {Item(a=100), Item(a=200)},
        lambda it, _: {each.a for each in it} == {119, 238},
    )


@case
def strict_before_validator():
    class Value(BaseModel, strict=True):
        at: datetime
        if release.is_new:
            b: int = 0

        @model_validator(mode="before")
        @classmethod
        def adjust(cls, given):
            return given

    return (
        Value,
        lambda: Value(at=datetime(2030, 1, 1, tzinfo=UTC)),
        lambda it, _: it.at.year == 2030,
    )


@case
def pydantic_dataclass():
    @pydantic.dataclasses.dataclass
    class Value:
        a: Tax
        b: int = Field(1, gt=0)

        def __post_init__(self):
            self.b += 1

    return Value, lambda: Value(100), lambda it, _: (it.a, it.b) == (119, 2)


@case
def hint_becomes_a_union():
    class Paid(BaseModel):
        id: str
        if release.is_new:
            fee: int = 0
            currency: str = "EUR"

    class Declined(BaseModel):
        id: str
        reason: str | None = None

    return (
        Declined | Paid if release.is_new else Paid,
        lambda: Paid(id="p"),
        Waits("a stored Paid would now be read as Declined"),
    )


@case
def hint_becomes_a_union_with_a_dict():
    class Paid(BaseModel):
        id: str

    return (
        Annotated[dict | Paid, Field(union_mode="left_to_right")] if release.is_new else Paid,
        lambda: Paid(id="p"),
        Waits("a stored Paid would now be read as dict"),
    )


@case
def other_union_member_gains_a_default():
    class Paid(BaseModel):
        id: str

    class Declined(BaseModel):
        id: str
        reason: str = "" if release.is_new else Field()

    return (
        Declined | Paid,
        lambda: Paid(id="p"),
        Waits("a stored Paid would now be read as Declined"),
    )


@case
def literal_that_is_no_tag():
    class Paid(BaseModel):
        id: str
        unit: Literal["EUR"]

    class Declined(BaseModel):
        id: str
        if release.is_new:
            unit: Literal["EUR"]

    return (
        Declined | Paid,
        lambda: Paid(id="p", unit="EUR"),
        Waits("a stored Paid would now be read as Declined"),
    )


@case
def default_of_omitted_field_changes():
    class Item(BaseModel):
        a: int = Field(2 if release.is_new else 1, exclude_if=lambda value: value == 1)

    return list[Item], lambda: [Item(), Item(a=3)], lambda it, _: [each.a for each in it] == [1, 3]


@case
def default_of_omitted_field_changes_new_field():
    class Value(BaseModel):
        a: int = 2 if release.is_new else 1
        if release.is_new:
            b: int = 0

        @pydantic.model_serializer
        def adjust(self):
            return {}

    return Value, Value, lambda it, _: (it.a, it.b) == (1, 0)


@case
def default_of_omitted_field_changes_migration():
    class Value(BaseModel):
        a: int = Field(2 if release.is_new else 1, exclude_if=lambda value: value == 1)
        b: Annotated[str, BeforeValidator(str)] if release.is_new else int

    return Value, lambda: Value(b=1), Waits("the default of Value.a has changed")


@case
def default_of_omitted_struct_field_changes():
    class Value(msgspec.Struct, omit_defaults=True):
        a: date = date.max if release.is_new else date.min
        b: int | msgspec.UnsetType = msgspec.UNSET

    return Value, Value, lambda it, _: (it.a, it.b) == (date.min, msgspec.UNSET)


@case
def false_null_gains_a_default():
    class Value(BaseModel):
        note: str = "none" if release.is_new else None

    return Value, Value, lambda it, _: it.note is None


@case
def tagged_structs_post_init():
    class Card(msgspec.Struct, tag=True, array_like=True):
        late: bool = False

        def __post_init__(self):
            self.late = release.is_new

    class Cash(Card):
        pass

    return (
        list[Card | Cash | int | None],
        lambda: [Cash(), 1, None],
        lambda it, _: type(it[0]) is Cash and (not it[0].late) and (it[1:] == [1, None]),
    )


@case
def dataclass_in_a_struct_and_a_named_tuple_post_init():
    @dataclass
    class Item:
        a: str = ""

        def __post_init__(self):
            self.a = uuid4().hex

    class Row(NamedTuple):
        i: Item | str

    class Value(msgspec.Struct, rename="upper"):
        row: Row

    return Value, lambda: Value(Row(Item())), lambda it, old: it.row.i.a == old.row.i.a


@case
def attrs_validator_expired():
    @attrs.define
    class Value:
        a: int = attrs.field(validator=lambda *given: fresh(given))

    return Value, lambda: Value(1), lambda it, _: it.a == 1


@case
def struct_none_for_str():
    class Value(msgspec.Struct):
        a: str

    return Value, lambda: Value(None), lambda it, _: it.a is None


class Paid(BaseModel):
    id: str


class Declined(BaseModel):
    id: str
    reason: str


class Renaming(BaseModel):
    @model_validator(mode="before")
    @classmethod
    def rename(cls, given):
        return {"new": given["old"]} | given if "old" in given else given


@case
def union_member_removed():
    return (
        Paid if release.is_new else Paid | Declined,
        lambda: Declined(id="p", reason="r"),
        Waits("a stored Declined would now be read as Paid"),
    )


@case
def union_member_renamed():
    model = pydantic.create_model("N" if release.is_new else "O", __base__=Declined)
    return Paid | model, lambda: model(id="p", reason="r"), lambda it, _: type(it) is model


@case
def union_member_removed_with_a_field_of_its_rival():
    class Value(BaseModel):
        last: Paid if release.is_new else Paid | Declined
        if not release.is_new:
            first: Paid

    return (
        Value,
        lambda: Value(first=Paid(id="p"), last=Declined(id="p", reason="r")),
        Waits("a stored Declined would now be read as Paid"),
    )


@case
def union_member_removed_from_renamed_field():
    class Value(Renaming):
        if release.is_new:
            new: Paid | None = None
        else:
            old: Paid | Declined

    return (
        Value,
        lambda: Value(old=Declined(id="p", reason="r")),
        Waits("a stored Declined would now be read as Paid"),
    )


@case
def union_field_removed_and_another_added():
    class Value(BaseModel):
        if release.is_new:
            b: Paid | Declined = Paid(id="p")
        else:
            a: Paid | Declined = Declined(id="p", reason="r")

    return Value, Value, lambda it, _: type(it.b) is Paid


@case
def parsing_validator_new_field():
    class Value(BaseModel):
        tags: Annotated[list[str], BeforeValidator(lambda text: text.split(","))]
        if release.is_new:
            note: str = ""

    return Value, lambda: Value(tags="a,b"), lambda it, _: it.tags == ["a", "b"]


@case
def parsing_validator_required_field():
    class Value(BaseModel):
        tags: Annotated[list[str], BeforeValidator(lambda text: text.split(","))]
        if release.is_new:
            note: str

    return Value, lambda: Value(tags="a,b"), Waits("a validator has raised AttributeError")


@case
def new_validator_sorts_new_field():
    class Value(BaseModel):
        a: Annotated[list[int], AfterValidator(sorted if release.is_new else list)]
        if release.is_new:
            note: str = ""

    return Value, lambda: Value(a=[3, 1, 2]), lambda it, _: it.a == [3, 1, 2]


@case
def unwrapping_validator_one_field_added_and_one_removed():
    class Value(BaseModel):
        email: str | None = None
        if release.is_new:
            b: int = 0
        else:
            c: int = 0

        @model_validator(mode="before")
        @classmethod
        def adjust(cls, given):
            return given.get("properties", {})

    return Value, lambda: Value(properties={"email": "a"}), lambda it, _: it.email == "a"


@case
def new_field_derived_from_tax():
    class Value(BaseModel):
        a: Tax
        if release.is_new:
            due: int = 0

            @model_validator(mode="after")
            def adjust(self):
                self.due = self.due or self.a
                return self

    return Value, lambda: Value(a=100), lambda it, _: (it.a, it.due) == (119, 0)


@case
def renamed_field_beside_tax():
    class Value(Renaming):
        a: Tax
        if release.is_new:
            new: str = ""
        else:
            old: str

    return Value, lambda: Value(a=100, old="x"), lambda it, _: (it.a, it.new) == (119, "x")


@case
def renamed_required_field_beside_tax():
    class Value(Renaming):
        a: Tax
        if release.is_new:
            new: str
        else:
            old: str

    return Value, lambda: Value(a=100, old="x"), Waits("convert it a second time")


@case
def renamed_by_alias_with_tax():
    class Item(BaseModel):
        if release.is_new:
            new: Tax = Field(0, validation_alias=pydantic.AliasChoices("new", "old"))
        else:
            old: Tax

    return list[Item], lambda: [Item(old=100)], lambda it, _: it[0].new == 119


@case
def new_field_in_reversed_list():
    class Item(Renaming):
        old: int
        if release.is_new:
            new: int = 0

    class Value(BaseModel):
        items: Annotated[list[Item], AfterValidator(lambda items: items[::-1])]

    return (
        Value,
        lambda: Value(items=[Item(old=1), Item(old=2)]),
        lambda it, _: [(each.old, each.new) for each in it.items] == [(2, 0), (1, 0)],
    )


@case
def bytes_of_dataclass_in_a_base64_model():
    @dataclass
    class Old:
        a: bytes

    class New(BaseModel, ser_json_bytes="base64", val_json_bytes="base64"):
        a: bytes

    return New if release.is_new else Old, lambda: Old(b"hello"), lambda it, _: it.a == b"hello"


@case
def renamed_field_with_tax():
    class Value(Renaming):
        if release.is_new:
            new: Tax = 0
        else:
            old: Tax

    return Value, lambda: Value(old=100), Waits("convert it a second time")


@case
def renamed_field_beside_tax_in_list():
    class Item(Renaming):
        a: Tax
        if release.is_new:
            new: str = ""
        else:
            old: str

    return list[Item], lambda: [Item(a=100, old="x")], Waits("convert it a second time")


@case
def renamed_field_beside_parsing_validator():
    class Value(Renaming):
        tags: Annotated[list[str], BeforeValidator(lambda text: text.split(","))]
        if release.is_new:
            new: str = ""
        else:
            old: str

    return Value, lambda: Value(tags="a,b", old="x"), Waits("a validator has raised AttributeError")


@case
def filling_validator_one_field_added_and_one_removed():
    class Item(BaseModel):
        a: Tax
        if release.is_new:
            b: int | None = None
        else:
            c: int | None = None

        @model_validator(mode="before")
        @classmethod
        def fill(cls, given):
            return {name: given.get(name) for name in cls.model_fields}

    return list[Item], lambda: [Item(a=100, c=1)], lambda it, _: (it[0].a, it[0].b) == (119, None)


@case
def union_member_removed_beside_its_namesake():
    first = pydantic.create_model("Event", __base__=Paid, __module__="v1")
    second = pydantic.create_model("Event", __base__=Declined, __module__="v2")
    return (
        first if release.is_new else first | second,
        lambda: second(id="p", reason="r"),
        Waits("a stored Event would now be read as another Event"),
    )


@case
def union_member_removed_beside_the_same_generic():
    class Box(BaseModel, Generic[T]):
        item: T

    return (
        Box[Paid] if release.is_new else Box[Paid] | Box[Declined],
        lambda: Box[Declined](item=Declined(id="p", reason="r")),
        Waits("a stored Box would now be read as another Box"),
    )


@case
def union_member_removed_that_had_no_type_parameter():
    class Box(BaseModel, Generic[T]):
        id: str
        item: T

    return (
        Paid if release.is_new else Box[int] | Paid,
        lambda: Box(id="p", item=1),
        Waits("a stored Box would now be read as Paid"),
    )
