"""String type hints, as with ``from __future__ import annotations``, including those only type checkers resolve."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import date, datetime
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypedDict

import pytest
from pydantic import BaseModel, ConfigDict, SecretStr
from pydantic.alias_generators import to_camel

import raftq
from raftq.jobs.functions import prepare
from raftq.jobs.serialization.arguments import Arguments
from raftq.jobs.serialization.hints import Hint
from raftq.jobs.serialization.json_types import decode_custom, encode, encode_custom

if TYPE_CHECKING:
    from collections.abc import Sequence
    from uuid import UUID


class Customer(BaseModel):
    """As models of web APIs are: with other names in JSON, and nothing that they do not know."""

    model_config = ConfigDict(alias_generator=to_camel, extra="forbid")
    first_name: str


class Login(BaseModel):
    name: str
    password: SecretStr


class Color(Enum):
    RED = "red"


class Night(TypedDict):
    day: date


class Room(NamedTuple):
    floor: int
    free_from: date | None


@dataclass
class Stay:
    room: Room | None
    paid: datetime | None = None


@dataclass
class Guest:
    id: str | Path


@dataclass
class Bill:
    user: UUID


def greet(customer: Customer) -> None:
    """Have a model."""


def remind(day: date, names: Sequence[str] = (), user: UUID | str = "") -> None:
    """Have hints of both kinds."""


def encoded(*args: Any) -> dict[str, Any]:
    return Arguments(remind).encode(args, {}, encode_custom, decode_custom)[0]


def test_arguments_resolve_other_hints_despite_unresolvable_one() -> None:
    document = encoded(date(2026, 12, 22), ["ada"], "7")
    positional, _ = Arguments(remind).decode(document, decode_custom)
    assert positional == [date(2026, 12, 22), ["ada"], "7"]


@raftq.App("/late").job(keep="1h")
def introduce(who: Late) -> Late:
    """Name a class that comes later in the module, as code for Python 3.14 does also without the import above."""
    return who


@dataclass
class Late:
    name: str


def test_arguments_resolve_forward_reference() -> None:
    with introduce.app.inline():
        assert introduce.enqueue(Late("Ada")).result() == Late("Ada")


def test_arguments_reject_lossy_value_for_unresolvable_hint() -> None:
    with pytest.raises(TypeError, match=r"user: .* type hint cannot be found at run time"):
        encoded(date(2026, 12, 22), ("ada",), date(2026, 12, 22))


def test_arguments_encode_model_by_alias() -> None:
    ada = Customer.model_validate({"firstName": "Ada"})
    document = Arguments(greet).encode((ada,), {}, encode_custom, decode_custom)[0]
    assert document == {"customer": {"firstName": "Ada"}}
    assert Arguments(greet).decode(document, decode_custom) == ([ada], {})


def test_arguments_round_trip_many_types() -> None:
    def book(
        stays: dict[str, Stay | None],
        nights: list[Night],
        color: Color | None,
        how: Literal["web", "mail"],
        *days: date | None,
        **guests: Customer,
    ) -> None:
        """Have hints that JSON can tell apart."""

    arguments = Arguments(book)
    day = date(2026, 12, 22)
    stays = {"ada": Stay(Room(1, day), datetime(2026, 12, 22, 9)), "bob": None}  # noqa: DTZ001
    positional = [stays, [{"day": day}], Color.RED, "web", day, None]
    named = {"ada": Customer.model_validate({"firstName": "Ada"})}
    document = arguments.encode(tuple(positional), named, encode_custom, decode_custom)[0]
    assert arguments.decode(document, decode_custom) == (positional, named)


@pytest.mark.parametrize("hint", [str | Path, list[date | str], Guest])
def test_job_decorator_rejects_union_ambiguous_in_json(hint: Any) -> None:
    def take(value: Any) -> None: ...
    def give() -> Any: ...

    take.__annotations__["value"] = give.__annotations__["return"] = hint
    app = raftq.App("/hints")
    with pytest.raises(TypeError, match=r"value: .* cannot tell the types of `.*` apart"):
        app.job(take)
    app.job(name="deleted")(give)
    with pytest.raises(TypeError, match=r"result: .* cannot tell"):
        app.job(keep="1h")(give)


def test_arguments_reject_enum_with_non_json_values() -> None:
    def take(size: Any) -> None: ...

    take.__annotations__["size"] = Enum("Size", {"SMALL": (1, 2)})
    with pytest.raises(TypeError, match=r"size: .* Input should be \(1, 2\)"):
        Arguments(take).encode(
            tuple(take.__annotations__["size"]), {}, encode_custom, decode_custom
        )


def test_arguments_reject_field_with_unresolvable_type() -> None:
    def pay(bill: Bill) -> None: ...

    with pytest.raises(TypeError, match=r"bill: name 'UUID' is not defined.*TYPE_CHECKING"):
        Arguments(pay).encode((Bill("7"),), {}, encode_custom, decode_custom)  # type: ignore[arg-type]


@raftq.App("/shop").job
def sign_up(login: Login) -> None:
    """Have a secret."""


@raftq.App("/shop").job
def store(picture: bytes | None) -> None:
    """Have bytes."""


def test_job_rejects_arguments_and_results_that_would_change_in_transit() -> None:
    with pytest.raises(TypeError, match=r"login .* pass what its get_secret_value\(\) returns"):
        sign_up.enqueue(Login(name="ada", password=SecretStr("pi")))
    with pytest.raises(TypeError, match=r"result cannot be written .* pass what its get_secret"):
        encode(Login(name="ada", password=SecretStr("pi")), "result")
    with pytest.raises(TypeError, match="picture: Expected `bytes`, got `str`"):
        store.enqueue("text")  # type: ignore[arg-type]


def test_arguments_accept_asterisks_that_are_not_masked_secret() -> None:
    _, insert = prepare(sign_up, (Login(name="*****", password=SecretStr("")),), {})
    assert insert.value == {"login": {"name": "*****", "password": ""}}


@pytest.mark.parametrize("hint", [Iterable, Iterable[int]])
def test_decode_result_accepts_list_for_iterable_hint(hint: Any) -> None:
    def count() -> Any: ...

    count.__annotations__["return"] = hint
    assert Arguments(count).decode_result([1, 2]) == [1, 2]


def test_hint_takes_no_lock_that_forked_child_could_inherit():
    """In Python 3.11, ``functools.cached_property`` holds one lock for all objects of a class while it computes."""
    has_begun, may_end = threading.Event(), threading.Event()

    class Slow:
        @property
        def __supertype__(self) -> type:
            has_begun.set()
            may_end.wait()
            return int

    slow = threading.Thread(target=lambda: Hint(Slow()).inner)
    other = threading.Thread(target=lambda: Hint(int).inner)
    slow.start()
    has_begun.wait()
    other.start()
    other.join(10)
    is_blocked = other.is_alive()
    may_end.set()
    slow.join()
    assert not is_blocked
