"""Accept keyword arguments under their former names, with a deprecation warning."""

import sys
import warnings
from collections.abc import Callable
from functools import wraps
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
R = TypeVar("R")


def renamed(**names: str) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Return a decorator that accepts old keyword names with a warning: ``renamed(lease_ms="lease")``.

    If an old name contains ``_ms``, its value is converted to seconds.
    """

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        @wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> R:
            if names.keys().isdisjoint(kwargs):
                return function(*args, **kwargs)
            keywords: Any = translate_keywords(kwargs, names)
            return function(*args, **keywords)

        return call

    return decorate


def translate_keywords(keywords: dict[str, Any], names: dict[str, str]) -> dict[str, Any]:
    """Return ``keywords`` with old names replaced by new ones, and warn about each. Milliseconds become seconds."""
    for old in names.keys() & keywords:
        new, value = names[old], keywords[old]
        message = f"{old}= is now {new}="
        if new in keywords:
            raise TypeError(f"{message}; pass only {new}=")
        is_ms = "_ms" in old  # also in the middle, as in ``lease_ms_min``
        if is_ms or old.endswith("_s"):  # a duration
            message += ', such as "30s" or 30'
        warnings.warn(message, DeprecationWarning, stacklevel=_caller_stacklevel())
        keywords = {name: argument for name, argument in keywords.items() if name != old}
        keywords[new] = value / 1_000 if is_ms and value is not None else value
    return keywords


def _caller_stacklevel() -> int:
    """Return the ``stacklevel`` that makes a warning point at the first caller outside raftq."""
    level, frame = 1, sys._getframe(1)  # noqa: SLF001 - as warnings itself does
    while frame.f_back and frame.f_globals.get("__name__", "").startswith("raftq."):
        level, frame = level + 1, frame.f_back
    return level
