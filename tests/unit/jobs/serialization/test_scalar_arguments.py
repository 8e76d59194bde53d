"""The fast path for scalar arguments behaves like the general one."""

from enum import IntEnum
from itertools import product
from typing import Any

import pytest

from raftq.jobs.serialization.arguments import Arguments
from raftq.jobs.serialization.json_types import decode_custom, encode_custom


class Level(IntEnum):
    HIGH = 1


def plain(a: int, b: str) -> None: ...
def with_default(a: float, b: bool = True) -> None: ...
def keyword_only(a: int, *, b: str) -> None: ...
def positional_only(a: int, /, b: str) -> None: ...
def variadic(*a: int, **b: str) -> None: ...
def unhinted(a: int, b) -> None: ...
def without_parameters() -> None: ...


FUNCTIONS = [plain, with_default, keyword_only, positional_only, variadic, unhinted, without_parameters]  # fmt: skip
VALUES = [1, True, 1.5, "x", None, Level.HIGH]
CALLS: list[tuple[tuple[Any, ...], dict[str, Any]]] = [
    call
    for a, b in product(VALUES, VALUES)
    for call in (
        ((), {}),
        ((a,), {}),
        ((a, b), {}),
        ((a, b, b), {}),
        ((a,), {"b": b}),
        ((a,), {"c": b}),
        ((a, b), {"a": a}),
        ((), {"b": b, "a": a}),
    )
]


def decoded(arguments: Arguments, document: dict[str, Any]) -> str:
    """Return a text, because ``1 == 1.0 == True``."""
    try:
        return repr(arguments.decode(document, decode_custom))
    except TypeError as error:
        return str(error)


@pytest.mark.parametrize("function", FUNCTIONS)
def test_encode_scalars_agrees_with_encode(function):
    arguments = Arguments(function)
    accepted = 0
    for args, kwargs in CALLS:
        if (document := arguments.encode_scalars(args, kwargs)) is not None:
            accepted += 1
            general = arguments.encode(args, kwargs, encode_custom, decode_custom)
            assert repr((document, {})) == repr(general)
    assert bool(accepted) == (function in {plain, with_default, without_parameters})


@pytest.mark.parametrize("function", FUNCTIONS)
def test_decode_gives_same_arguments_without_fast_path(function, monkeypatch):
    fast, general = Arguments(function), Arguments(function)
    monkeypatch.setattr(general, "_has_only_scalars", lambda _: False)
    for args, kwargs in CALLS:
        document = dict(zip("abc", args, strict=False)) | kwargs
        assert decoded(fast, document) == decoded(general, document)
