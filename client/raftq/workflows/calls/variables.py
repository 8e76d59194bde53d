"""Notice that a step changes a variable of its workflow's body. A replay skips the step, and so would lose that change.

A step can assign a variable with ``nonlocal``, or change the container or the record in it. A record counts only if
its class occurs in a type hint of an argument, a result or a signal, which shows that it is data. A change within any
other object is ignored, because that may be a client, which a step is free to change.
"""

import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from types import CellType, CodeType, FrameType, FunctionType, MethodType
from typing import Any, Final

from raftq.jobs.serialization.hints import is_hinted_record
from raftq.jobs.serialization.records import IMMUTABLE, compared_field_names
from raftq.workflows.loop import BodyLoop

_COLLECTIONS: Final = (list, tuple, set, deque, bytearray)
# Equal values of these types can differ: in the sign of a zero, in trailing zeros, or in the time zone.
_COMPARED_AS_TEXT: Final = (float, Decimal, datetime)


class SharedVariables:
    """The variables of the body that a step's function captures."""

    changed = ""  # the name of one that has changed during an attempt

    def __init__(self, cells: Mapping[str, CellType], loop: BodyLoop) -> None:
        self._cells = cells
        self._loop = loop

    def watch(self) -> Callable[[], None]:
        """Call this before an attempt, and the returned function after it."""
        event_count, before = self._loop.event_count, self._contents()

        def note_change() -> None:
            # If the body has run meanwhile, it may have made the change itself.
            after = self._contents() if self._loop.event_count == event_count else {}
            for name in filter(before.__contains__, after):
                old, new = before[name], after[name]
                if len(old) != len(new) or not all(map(_is_same, old, new)):
                    self.changed = name

        return note_change

    def _contents(self) -> dict[str, list[object]]:
        contents = {}
        for name, cell in self._cells.items():
            with suppress(RuntimeError):  # the thread of another step is changing it
                contents[name] = _parts_of(_value_in(cell))
        return contents


def _value_in(cell: CellType) -> object:
    """Return the value of a variable, or else the cell itself if the variable is not assigned yet."""
    try:
        return cell.cell_contents
    except ValueError:
        return cell


def _is_same(old: object, new: object) -> bool:
    if old is new:
        return True
    if (cls := type(old)) is not type(new) or cls not in IMMUTABLE:
        return False
    return repr(old) == repr(new) if cls in _COMPARED_AS_TEXT else old == new


def _parts_of(value: object) -> list[object]:
    """Return a value as a flat list. A container or a record in it becomes its class, its size and its contents."""
    value = _owner_of(value)
    is_data = is_hinted_record(type(value))
    parts: list[Any] = [value]
    seen = {}
    for index, part in enumerate(parts):
        cls: Any = type(part)
        if cls in IMMUTABLE or id(part) in seen:
            continue
        seen[id(part)] = part
        if issubclass(cls, dict):
            contents = [*part, *part.values()]
        elif issubclass(cls, _COLLECTIONS):
            contents = [*part]
        elif (index or is_data) and (names := compared_field_names(cls)):
            # Prefer ``__dict__``, because reading an attribute of an ORM's row may query its database.
            fields = getattr(part, "__dict__", None)
            contents = [fields.get(name) if fields else getattr(part, name, None) for name in names]
        else:
            continue
        parts[index] = cls
        parts += [len(contents), *contents]
    return parts


def _owner_of(value: object) -> object:
    """Return the record of a bound method if that record is data, and otherwise ``value``."""
    if type(value) is MethodType and is_hinted_record(type(value.__self__)):
        return value.__self__
    return value


def callers() -> list[CodeType]:
    """Return the code of the functions that are running, from the caller down to the workflow's loop or thread."""
    found = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code is not BodyLoop.run.__code__:
        found.append(frame.f_code)
        frame = frame.f_back
    return found


def shared_variables(step: Any, body: Iterable[CodeType], loop: BodyLoop) -> SharedVariables | None:
    """Return what a step captures from the functions in ``body``, and from those that are calling this one.

    That includes what the functions that it captures do. Its other variables belong to the process, like globals.
    """
    if is_hinted_record(type(_owner_of(step))):
        return SharedVariables({"self": CellType(step)}, loop)
    if not isinstance(step, FunctionType) or not (step.__closure__ or step.__defaults__):
        return None
    running, functions = [*body, *callers()], [step]
    cells: dict[str, CellType] = {}
    for function in functions:
        code = function.__code__
        owners = [
            outer for outer in running if code.co_qualname.startswith(f"{outer.co_qualname}.")
        ]
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            if any(name in owner.co_cellvars for owner in owners):
                cells[name] = cell
            if type(value := _value_in(cell)) is FunctionType and value not in functions:
                functions.append(value)
        if owners:  # as in ``lambda sent=sent: …``
            names = reversed(code.co_varnames[: code.co_argcount])
            cells |= zip(names, map(CellType, reversed(function.__defaults__ or ())), strict=False)
    return SharedVariables(cells, loop) if cells else None
