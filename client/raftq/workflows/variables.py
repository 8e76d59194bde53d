"""Notice that a step changes a variable of its workflow's body. A replay skips the step, and so would lose that change.

A step can assign a variable with ``nonlocal``, or change the list, dict or set in it. A change within any other object
is ignored, because that may be a client, which a step is free to change.
"""

import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from types import CellType, CodeType, FrameType, FunctionType
from typing import Final

from raftq.jobs.serialization.stored_errors import to_json_types
from raftq.workflows.loop import BodyLoop

_CONTAINERS: Final = (list, dict, set, deque)


class SharedVariables:
    """The variables of the body that a step's function captures."""

    changed = ""  # the name of one that has changed during an attempt

    def __init__(self, cells: Mapping[str, CellType], loop: BodyLoop) -> None:
        self._cells = cells
        self._loop = loop

    def watch(self) -> Callable[[], None]:
        """Call this before an attempt, and the returned function after it."""
        event_count, before = self._loop.event_count, self._states()

        def note_change() -> None:
            # If the body has run meanwhile, it may have made the change itself.
            after = self._states() if self._loop.event_count == event_count else {}
            for name, (value, contents) in after.items():
                if name in before and (value is not before[name][0] or contents != before[name][1]):
                    self.changed = name

        return note_change

    def _states(self) -> dict[str, tuple[object, object]]:
        states: dict[str, tuple[object, object]] = {}
        for name, cell in self._cells.items():
            try:
                value = cell.cell_contents
            except ValueError:  # it is not assigned yet
                value = cell
            with suppress(RuntimeError):  # the thread of another step is changing it
                is_container = isinstance(value, _CONTAINERS)
                states[name] = value, (len(value), to_json_types(value)) if is_container else None
        return states


def callers() -> list[CodeType]:
    """Return the code of the functions that are running, from the caller down to the workflow's loop or thread."""
    found = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code is not BodyLoop.run.__code__:
        found.append(frame.f_code)
        frame = frame.f_back
    return found


def shared_variables(
    function: object, body: Iterable[CodeType], loop: BodyLoop
) -> SharedVariables | None:
    """Return what a function captures from the functions in ``body``, and from those that are calling this one.

    Its other variables belong to the process, like globals.
    """
    if not isinstance(function, FunctionType) or not function.__closure__:
        return None
    code = function.__code__
    names = {
        name
        for outer in (*body, *callers())
        if code.co_qualname.startswith(f"{outer.co_qualname}.")
        for name in outer.co_cellvars
    }
    captured = zip(code.co_freevars, function.__closure__, strict=True)
    cells = {name: cell for name, cell in captured if name in names}
    return SharedVariables(cells, loop) if cells else None
