"""Put a bug into a function, to show that a generated test finds it."""

import inspect
import textwrap
from types import CodeType
from typing import Any

import pytest


def mutate(monkeypatch: pytest.MonkeyPatch, function: Any, old: str, new: str) -> None:
    """Replace the only occurrence of ``old`` in a function's source, until the test ends."""
    source = textwrap.dedent(inspect.getsource(function))
    assert source.count(old) == 1
    module = compile(source.replace(old, new), "<mutant>", "exec")
    # From Python 3.14 on, the annotations have a code object too.
    codes = [constant for constant in module.co_consts if isinstance(constant, CodeType)]
    (code,) = [code for code in codes if code.co_name == function.__name__]
    monkeypatch.setattr(function, "__code__", code)
