"""Keep the time zones of the times in a job's arguments and results.

JSON stores only the UTC offset of a time, so a time in ``Europe/Berlin`` would arrive as one in ``+01:00``, and be an
hour off after you add half a year. So the names of the zones are stored beside the value, and restored after decoding.
For the argument ``trip=Trip(stops=[noon_in_berlin])``, they are ``{"Europe/Berlin": [["trip", "stops", 0]]}``.

A time keeps only its offset if no such path leads to it: in a set, in a dict's key, or under a key that is neither a
string nor an integer. The same holds in a dict that the type hint turns into an object.
"""

from contextlib import suppress
from datetime import datetime, time
from typing import Any, Final, TypeAlias
from zoneinfo import ZoneInfo

import msgspec

Zones: TypeAlias = dict[str, list[list[str | int]]]
"""Maps a time zone's name to the paths of its times. A path is an argument name, then fields, keys and indexes."""

_IGNORED_ZONES: Final = frozenset({"", "UTC"})


def record_zone(moment: datetime | time, path: list[str | int], zones: Zones) -> None:
    """Add the time at ``path`` to ``zones``, if its zone has a name."""
    # zoneinfo has the name in ``key``, pytz in ``zone``.
    name = getattr(moment.tzinfo, "key", None) or getattr(moment.tzinfo, "zone", None) or ""
    if name not in _IGNORED_ZONES:
        zones.setdefault(name, []).append(path)


def with_zones(value: Any, name: str, zones: Zones) -> Any:
    """Return the argument or result called ``name``, with the time zones of its times restored."""
    for zone, paths in zones.items():
        for first, *rest in paths:
            if first == name:
                # The path may no longer exist, if the type hint has changed or another program wrote the value.
                # A time near ``datetime.max`` or ``datetime.min`` can overflow, and then keeps only its offset.
                with suppress(LookupError, ValueError, AttributeError, TypeError, OverflowError):
                    value = _with_zone(value, rest, ZoneInfo(zone))
    return value


def _with_zone(value: Any, path: list[Any], zone: ZoneInfo) -> Any:
    """Return ``value`` with the time at ``path`` in ``zone``. Mutable containers are changed in place."""
    if isinstance(value, datetime):
        return value.astimezone(zone)
    if isinstance(value, time):
        return value.replace(tzinfo=zone)
    if not path:
        return value
    step, *rest = path
    if isinstance(value, tuple):
        items = [*value[:step], _with_zone(value[step], rest, zone), *value[step + 1 :]]
        return value._make(items) if hasattr(value, "_make") else tuple(items)
    if isinstance(value, list | dict):
        value[step] = _with_zone(value[step], rest, zone)
        return value
    changed = _with_zone(getattr(value, step), rest, zone)
    if isinstance(value, msgspec.Struct):
        msgspec.structs.force_setattr(value, step, changed)
    else:
        object.__setattr__(value, step, changed)  # it may be frozen
    return value
