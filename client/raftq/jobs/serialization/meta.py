"""Collect and restore what JSON cannot express: the names of time zones, and which fields of a model are set. Pure.

JSON stores only the UTC offset of a time, so a time in ``Europe/Berlin`` would arrive as one in ``+01:00``, and be an
hour off after you add half a year. It has all fields of a model, so a partial update would arrive as a complete one.
:class:`~raftq.wire.job_header.ValueMeta` lists both by path. A step of a path is a field's name, an index, or a
dict's key as in JSON. An item of a set, and a key itself, are identified by their JSON text.

The names and the paths come from a task, so they must not select attributes or files. The walk visits only what
decoding has built, which is the items of containers and the declared fields of records, and looks each position up in
the paths. It changes copies, because a value may contain a shared object, such as the default of a field.
"""

from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field
from datetime import datetime, time
from enum import Enum
from functools import cache
from typing import Any, Final
from zoneinfo import ZoneInfo, available_timezones

import msgspec

from raftq.jobs.serialization.json_types import encode
from raftq.jobs.serialization.records import compared_field_names, is_model, set_field
from raftq.wire.job_header import ValueMeta

_KEYS: Final = -1  # the step from a dict to its keys
_SCALARS: Final = frozenset({str, int, float, bool, type(None)})


def zone_named(name: str) -> ZoneInfo | None:
    """Return a zone of the IANA database, or None. For any other name, ``ZoneInfo`` would try files and imports."""
    return ZoneInfo(name) if name in _zone_names() else None


@cache
def _zone_names() -> set[str]:
    return available_timezones()


def zone_name_of(moment: datetime | time) -> str:
    """Return the name of a time's zone, or "". zoneinfo has it in ``key``, pytz in ``zone``."""
    return getattr(moment.tzinfo, "key", None) or getattr(moment.tzinfo, "zone", None) or ""


def _step_of(item: object) -> str:
    """Return the step for a key or for an item of a set."""
    with suppress(TypeError):  # such as a job
        item = encode(item, "the key")
        return item if isinstance(item, str) else msgspec.json.encode(item).decode()
    return ""


def _fields_of(record: Any) -> list[tuple[str, Any]]:
    cls: Any = type(record)
    return [(name, getattr(record, name, None)) for name in compared_field_names(cls) or ()]


def meta_of(value: object) -> ValueMeta:
    """Return the time zones and the unset fields in a value that can be encoded."""
    meta: ValueMeta = {}
    _collect(value, [], meta)
    return meta


def _collect(value: Any, path: list[str | int], meta: ValueMeta) -> None:
    if isinstance(value, datetime | time):
        if (name := zone_name_of(value)) not in ("", "UTC"):
            meta.setdefault("zones", {}).setdefault(name, []).append(path)
        return
    if is_model(cls := type(value)) and (unset := cls.model_fields.keys() - value.model_fields_set):
        meta.setdefault("unset", {}).setdefault(",".join(sorted(unset)), []).append(path)
    for step, item in _parts_of(value):
        if type(item) not in _SCALARS:
            _collect(item, [*path, step], meta)


def _parts_of(value: Any) -> Iterable[tuple[str | int, Any]]:
    if isinstance(value, Enum):
        return ()
    if isinstance(value, list | tuple | deque):
        return enumerate(value)
    if isinstance(value, set | frozenset):
        return [(_step_of(item), item) for item in value if type(item) not in _SCALARS]
    if isinstance(value, Mapping):
        items = [(_step_of(key), it) for key, it in value.items() if type(it) not in _SCALARS]
        return [*items, (_KEYS, set(value))]
    if not is_model(type(value)):
        return _fields_of(value)
    # An excluded field is not stored, and may be anything.
    declared = type(value).model_fields
    stored = [(name, it) for name, it in _fields_of(value) if not declared[name].exclude]
    return [*stored, *(value.model_extra or {}).items()]


@dataclass(slots=True)
class _Position:
    """A node in the tree of all paths."""

    zone: ZoneInfo | None = None
    unset: list[str] | None = None
    below: dict[object, "_Position"] = field(default_factory=dict)

    def at(self, path: list[str | int]) -> "_Position":
        position = self
        for step in path:
            position = position.below.setdefault(step, _Position())
        return position


def with_meta(value: Any, meta: ValueMeta) -> Any:
    """Return a decoded value with its time zones and unset fields restored.

    Unknown zones are ignored. So are paths that lead to no time or model, because the type hint may have changed.
    """
    root = _Position()
    for zone, paths in meta.get("zones", {}).items():
        for path in paths:
            root.at(path).zone = zone_named(zone)
    for names, paths in meta.get("unset", {}).items():
        unset = names.split(",")
        for path in paths:
            root.at(path).unset = unset
    return _restored(value, root)


def _restored(value: Any, position: _Position | None) -> Any:
    if position is not None and isinstance(value, datetime | time):
        return _in_zone(value, position.zone)
    # A member of an enum cannot be copied.
    if position is None or not (position.below or position.unset) or isinstance(value, Enum):
        return value
    below = position.below
    if isinstance(value, list | tuple | deque):
        items = [_restored(item, below.get(index)) for index, item in enumerate(value)]
        return _like(value, items)
    if isinstance(value, set | frozenset):
        return type(value)(_restored(item, below.get(_step_of(item))) for item in value)
    if isinstance(value, dict):
        return _restored_dict(value, below)
    return _restored_record(value, position)


def _like(sequence: Any, items: list[Any]) -> Any:
    if isinstance(sequence, deque):
        return deque(items, sequence.maxlen)
    return getattr(sequence, "_make", list if isinstance(sequence, list) else tuple)(items)


def _restored_dict(value: dict[Any, Any], below: dict[object, _Position]) -> dict[Any, Any]:
    restored, keys = copy(value), below.get(_KEYS, _Position()).below
    restored.clear()
    for key, item in value.items():
        step = key if type(key) is str else _step_of(key)
        restored[_restored(key, keys.get(step))] = _restored(item, below.get(step))
    return restored


def _restored_record(value: Any, position: _Position) -> Any:
    cls: Any = type(value)
    if compared_field_names(cls) is None or (record := copy(value)) is value:
        return value
    for name, item in _fields_of(value):
        if name in position.below:
            set_field(record, name, _restored(item, position.below[name]))
    if is_model(cls):
        record.model_fields_set.difference_update(position.unset or ())
        if extra := record.model_extra:  # pydantic keeps undeclared fields in a dict
            extra.update(_restored_dict(extra, position.below))
    return record


def _in_zone(moment: datetime | time, zone: ZoneInfo | None) -> datetime | time:
    if zone is None:
        return moment
    if isinstance(moment, time):
        return moment.replace(tzinfo=zone)
    try:
        return moment if moment.tzinfo is None else moment.astimezone(zone)
    except OverflowError:  # near ``datetime.max`` or ``datetime.min``; it keeps its offset
        return moment
