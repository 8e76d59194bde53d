"""Restore the time zones that :mod:`raftq.jobs.serialization.round_trip` has recorded for a value.

The names and the paths come from a task, so they must not select attributes or files. The walk visits only what
decoding has built, which is the items of containers and the declared fields of records, and looks each position up in
the paths. It changes copies, because a value may contain a shared object, such as the default of a field.
"""

from collections.abc import Iterable
from copy import copy
from dataclasses import dataclass, field
from datetime import datetime, time
from enum import Enum
from functools import cache
from typing import Any
from zoneinfo import ZoneInfo, available_timezones

import msgspec

from raftq.jobs.serialization.round_trip import compared_field_names
from raftq.wire.job_header import Zones


def zone_named(name: str) -> ZoneInfo | None:
    """Return a zone of the IANA database, or None. For any other name, ``ZoneInfo`` would try files and imports."""
    return ZoneInfo(name) if name in _zone_names() else None


@cache
def _zone_names() -> set[str]:
    return available_timezones()


@dataclass(slots=True)
class _Position:
    """A node in the tree of all paths."""

    zone: ZoneInfo | None = None
    below: dict[object, "_Position"] = field(default_factory=dict)


def with_zones(value: Any, name: str, zones: Zones) -> Any:
    """Return the argument or result called ``name``, with the time zones of its times restored.

    Unknown zones are ignored. So are paths that lead to no time, because the type hint may have changed.
    """
    root = _Position()
    for zone, paths in zones.items():
        for path in [path for path in paths if path[:1] == [name]]:
            position = root
            for step in path[1:]:
                position = position.below.setdefault(step, _Position())
            position.zone = zone_named(zone)
    return _restored(value, root)


def _restored(value: Any, position: _Position) -> Any:
    if isinstance(value, datetime | time):
        return _in_zone(value, position.zone)
    if not position.below or isinstance(value, Enum):  # a member cannot be copied
        return value
    if isinstance(value, tuple):
        changes = _changes(enumerate(value), position)
        items = [changes.get(index, item) for index, item in enumerate(value)]
        return value._make(items) if hasattr(value, "_make") else tuple(items)
    if isinstance(value, list | dict):
        container: Any = copy(value)
        pairs = value.items() if isinstance(value, dict) else enumerate(value)
        for key, item in _changes(pairs, position).items():
            container[key] = item
        return container
    return _restored_record(value, position)


def _restored_record(value: Any, position: _Position) -> Any:
    cls: Any = type(value)
    names = compared_field_names(cls)
    if names is None or (record := copy(value)) is value:
        return value
    # The record may be frozen.
    assign = (
        msgspec.structs.force_setattr if isinstance(value, msgspec.Struct) else object.__setattr__
    )
    fields = [(name, getattr(value, name, None)) for name in names]
    for name, changed in _changes(fields, position).items():
        assign(record, name, changed)
    if extra := getattr(record, "model_extra", None):  # pydantic keeps undeclared fields in a dict
        extra.update(_changes(extra.items(), position))
    return record


def _changes(items: Iterable[tuple[Any, Any]], position: _Position) -> dict[Any, Any]:
    """Return the restored form of each item that a path leads through, by its index, key or name."""
    below = position.below
    return {key: _restored(item, below[key]) for key, item in items if key in below}


def _in_zone(moment: datetime | time, zone: ZoneInfo | None) -> datetime | time:
    if zone is None:
        return moment
    if isinstance(moment, time):
        return moment.replace(tzinfo=zone)
    try:
        return moment if moment.tzinfo is None else moment.astimezone(zone)
    except OverflowError:  # near ``datetime.max`` or ``datetime.min``; it keeps its offset
        return moment
