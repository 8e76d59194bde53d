"""Values: what can be stored, what cannot, and how it comes back."""

import dataclasses
import datetime as dt
import numbers
import uuid
from decimal import Decimal
from fractions import Fraction

import msgspec
import pytest

from raftq import InvalidRequest, TooLarge
from raftq.model.values import decode_json, encode_value


def written(value: object) -> bytes:
    return bytes(encode_value(value)[0])


@pytest.mark.parametrize("value", [b"\x00\n", bytearray(b"ab"), memoryview(b"ab")])
def test_encode_value_stores_bytes_as_bytes(value):
    json_text, data = encode_value(value)
    assert json_text is msgspec.UNSET
    assert data == bytes(value)


@pytest.mark.parametrize(
    "number", [2**53 + 1, 2**64, -(2**80), 12345678901234567890123456789], ids=str
)
def test_encode_value_round_trips_big_integers(number):
    assert decode_json(written({"n": number})) == {"n": number}


class Markup(str):
    """As templates of web frameworks have them."""

    __slots__ = ()


class Measured(float):
    """As numeric libraries have them."""


def test_encode_value_accepts_str_and_number_subclasses():
    value = {"body": Markup("<b>"), "kg": Measured(1.5), "keys": {Markup("a"): [Markup("b")]}}
    assert written(value) == b'{"body":"<b>","kg":1.5,"keys":{"a":["b"]}}'
    with pytest.raises(InvalidRequest, match="cannot be written as JSON"):
        encode_value([Measured("nan")])


def test_encode_value_accepts_datetime_and_decimal_subclasses():
    class FrozenTime(dt.datetime):
        """As libraries that freeze the time have them."""

    classes = [dt.date, dt.time, dt.timedelta, Decimal]
    date, time, timedelta, decimal = [type(f"My{kind.__name__}", (kind,), {}) for kind in classes]
    now = (2026, 12, 22, 1, 30, 0, 7)
    theirs = [
        FrozenTime(*now, tzinfo=dt.UTC),
        date(2026, 12, 22),
        time(1),
        timedelta(1, 2, 3),
        decimal("1.10"),
    ]
    ours = [
        dt.datetime(*now, tzinfo=dt.UTC),
        dt.date(2026, 12, 22),
        dt.time(1),
        dt.timedelta(1, 2, 3),
        Decimal("1.10"),
    ]
    for their, our in zip(theirs, ours, strict=True):
        assert msgspec.convert(decode_json(written(their)), type(our)) == our


def test_encode_value_accepts_registered_number_types():
    class Scalar:
        """As NumPy has them: registered as numbers."""

        def __int__(self) -> int:
            return 7

        def __float__(self) -> float:
            return 7.5

    whole, real = type("int64", (Scalar,), {}), type("float32", (Scalar,), {})
    numbers.Integral.register(whole)
    numbers.Real.register(real)
    assert written([whole(), real()]) == b"[7,7.5]"
    with pytest.raises(InvalidRequest, match="JSON cannot express fractions"):
        encode_value(Fraction(1, 3))


def test_encode_value_converts_structured_objects():
    @dataclasses.dataclass
    class Mail:
        to: str
        at: dt.date

    day = dt.date(2026, 11, 22)
    assert decode_json(written(Mail("ada", day))) == {"to": "ada", "at": "2026-11-22"}
    key = uuid.UUID(int=1)
    assert decode_json(written([key, (1, 2)])) == [str(key), [1, 2]]


@pytest.mark.parametrize(
    "value",
    [float("nan"), {"a": [float("inf")]}, object(), {(1, 2): 3}, "\ud800", lambda: None],
    ids=["nan", "infinity", "object", "tuple key", "surrogate", "function"],
)
def test_encode_value_rejects_non_json_value(value):
    with pytest.raises(InvalidRequest, match="cannot be written as JSON"):
        encode_value(value)


def test_encode_value_rejects_circular_reference():
    loop: list[object] = []
    loop.append(loop)
    with pytest.raises(InvalidRequest):
        encode_value(loop)


def test_encode_value_accepts_null():
    assert written({"a": None, 1: "null"}) == b'{"a":null,"1":"null"}'


@pytest.mark.parametrize("value", [b"12345", "123"])
def test_encode_value_rejects_oversized_value_and_names_limit(value):
    assert encode_value(value, 5)
    with pytest.raises(TooLarge) as refused:
        encode_value(value, 4)
    assert (refused.value.limit, refused.value.limit_name) == (4, "max_value_bytes")


def test_decode_json_reads_overflowing_numbers_as_infinity():
    assert decode_json(b"[1e400, -1]") == [float("inf"), -1]
    assert decode_json(b"[%b, 9]" % (b"1" * 5_000)) == [float("inf"), 9]
