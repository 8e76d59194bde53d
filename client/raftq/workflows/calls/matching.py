"""Pair a journal entry's recorded commands with the commands that the replayed code asks for. Has no side effects.

- Steps and children are paired by name and arguments. Their order is unreliable, because it depends on the Python
  version: ``wait_for`` starts an asyncio task in 3.11, but not from 3.12 on.
- Timers are grouped by purpose: for example, sleeps form one group, and the timeouts for one signal form another.
  Within a group, timers are normally paired in order, because new workflow code may have changed their times.
- A deploy that adds a name to a ``receive_any`` changes the purpose of its timeout. The old and the new purposes of
  such waits form one group.
- If a different Python version wrote the entry and no timer's time has changed, timers are paired by time.
"""

import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final, Protocol, TypeVar

import msgspec

from raftq.wire.journal.entries import SIGNAL_TIMEOUT, JournalEntry, Row, name_hashes
from raftq.workflows.calls.inputs import inputs_match
from raftq.workflows.calls.values import outlines_match
from raftq.workflows.compatibility import CodeChanged

PYTHON: Final = f"{sys.version_info.major}.{sys.version_info.minor}"


class _Asked(Protocol):
    row: Row
    is_placeholder: bool
    signal_names: tuple[str, ...]

    def complete_row(self) -> Row: ...


C = TypeVar("C", bound=_Asked)


def is_optional(row: Row) -> bool:
    """Return whether a command is a timeout. Timeouts are the only commands that new code may add or remove."""
    return row.kind == "timer" and row.digest != ""


def command_for(row: Row, pending: Iterable[C]) -> C | None:
    """Return the first pending command that equals the recorded ``row``.

    If no command is equal, return the first command whose arguments differ only by added or removed fields. If there is
    no such command either, return None.
    """
    similar = None
    for command in pending:
        asked = command.row
        if asked.kind != row.kind or asked.name != row.name:
            continue
        if asked.digest == row.digest and asked.arguments == row.arguments:
            return command
        if (
            similar is None
            and outlines_match(row.arguments, asked.arguments)
            and inputs_match(row.inputs, command.complete_row().inputs)
        ):
            similar = command
    return similar


def timers_for(entry: JournalEntry, pending: Iterable[C], *, has_all_timers: bool) -> dict[int, C]:
    """Match a journal entry's recorded timers with the timers that the workflow function has asked for.

    The keys of the result are indexes into ``entry.commands``. Raise CodeChanged if the match is ambiguous.
    """
    rows = {index: row for index, row in enumerate(entry.commands) if row.kind == "timer"}
    if not rows:
        return {}
    timers = [command for command in pending if command.row.kind == "timer"]
    widened = _widened_waits(rows.values(), timers)

    def purpose_of(row: Row) -> tuple[str, str]:
        return row.name, SIGNAL_TIMEOUT if row.digest in widened else row.digest

    purposes: dict[tuple[str, str], dict[int, int]] = {}
    for index, row in rows.items():
        purposes.setdefault(purpose_of(row), {})[index] = row.arguments
    paired: dict[int, C] = {}
    for purpose, times in purposes.items():
        asked = [timer for timer in timers if purpose_of(timer.row) == purpose]
        real = [timer for timer in asked if not timer.is_placeholder]
        asked = real if len(real) >= len(times) else asked
        changed = Counter(times.values()) - Counter(timer.row.arguments for timer in asked)
        is_reordered = entry.python != PYTHON and not changed
        may_be_prefix = len(asked) > len(times) and not (has_all_timers and purpose[1])
        if is_reordered or not (len(asked) == len(times) or may_be_prefix):
            paired |= _by_time(times, asked)
        else:
            paired |= zip(times, asked, strict=False)
    return paired


def _widened_waits(rows: Iterable[Row], timers: Sequence[_Asked]) -> set[str]:
    """Return the old and the new purposes of the timeouts whose waits now receive further signals."""
    recorded = Counter(row.digest for row in rows if row.digest.startswith(SIGNAL_TIMEOUT))
    if not recorded:
        return set()
    asked = Counter(timer.row.digest for timer in timers)
    missing = {old: set(old.removeprefix(SIGNAL_TIMEOUT).split()) for old in recorded - asked}
    purposes = set()
    for timer in timers if missing else ():
        new = timer.row.digest
        if asked[new] > recorded[new]:
            hashes = set(name_hashes(timer.signal_names))
            for old, old_hashes in missing.items():
                if old_hashes <= hashes:
                    purposes |= {old, new}
    return purposes


def _by_time(times: dict[int, int], asked: Sequence[C]) -> dict[int, C]:
    paired = {}
    left = list(asked)
    for index, at_ms in times.items():
        if timer := next((timer for timer in left if timer.row.arguments == at_ms), None):
            paired[index] = timer
            left.remove(timer)
    unpaired = [index for index in times if index not in paired]
    if left and unpaired and len(left) != len(unpaired):
        raise CodeChanged(
            "the code has changed both the number and the times of timers that began together,"
            " so it is unclear which of them are the same"
        )
    return paired | dict(zip(unpaired, left, strict=False))


def describe(row: Row) -> str:
    """Format a command for an error message, such as ``charge(42)`` or "a timer"."""
    if not isinstance(row.arguments, dict):
        return f"a {row.kind}"
    arguments = [
        ("" if name.isdecimal() else f"{name}=") + msgspec.json.encode(value).decode()
        for name, value in row.arguments.items()
    ]
    return f"{row.name}({', '.join(arguments)})"
