"""Parse and format times for the command line. Internally, a time is in milliseconds since the epoch."""

import re
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from raftq.wire.durations import SECOND_MS

if TYPE_CHECKING:  # datetime takes longer to import than the rest of a quick command
    from datetime import datetime, tzinfo

_EPOCH_MS: Final = re.compile(r"\d{1,16}")


def parse_moment_ms(text: str) -> int:
    """Parse an RFC 3339 time, or milliseconds since the epoch. A time without a zone is local time.

    Raises:
        ValueError: the text is not a time, or the time is before 1970.
        OverflowError: converting the time to the local zone passes the year 9999.
    """
    if _EPOCH_MS.fullmatch(text):
        return int(text)
    from datetime import datetime

    ms = round(datetime.fromisoformat(text).astimezone().timestamp() * SECOND_MS)
    if ms < 0:
        raise ValueError(text)
    return ms


@lru_cache(maxsize=16)  # most tasks have the same time in several fields
def rfc3339(ms: int) -> str:
    """Format a time in UTC, with milliseconds. Later times than the year 9999 are clamped to its end."""
    from datetime import UTC

    return _to_datetime(ms, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def local_clock(ms: int) -> str:
    """Format a time in the local zone, with seconds, for tables. Clamps like :func:`rfc3339`."""
    return _to_datetime(ms, None).strftime("%Y-%m-%d %H:%M:%S")


def _to_datetime(ms: int, zone: "tzinfo | None") -> "datetime":
    from datetime import UTC, datetime, timedelta

    try:
        return (datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=ms)).astimezone(zone)
    except OverflowError:
        return datetime.max.replace(tzinfo=zone)


def clock_in_zone(ms: int, timezone: str) -> str:
    """Format a time in the given zone, or the local one if only the nodes know that, with the zone's abbreviation."""
    from raftq.system.time_zones import packaged_zone

    return _to_datetime(ms, packaged_zone(timezone)).strftime("%Y-%m-%d %H:%M:%S %Z")
