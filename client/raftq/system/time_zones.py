"""Look up time zones by untrusted names."""

from functools import cache, lru_cache
from importlib.resources import files
from zoneinfo import ZoneInfo, available_timezones


def zone_named(name: str) -> ZoneInfo | None:
    """Return a zone of the IANA database, or None. For any other name, ``ZoneInfo`` would try files and imports."""
    return ZoneInfo(name) if name in _zone_names() else None


@lru_cache(1_024)
def packaged_zone(name: str) -> ZoneInfo | None:
    """Like :func:`zone_named`, but only from the ``tzdata`` package, so that all machines have the same rules.

    ``ZoneInfo`` prefers the system's files. Values need its zones all the same, because this one cannot be pickled.
    """
    if name not in files("tzdata").joinpath("zones").read_text().split():
        return None
    with files("tzdata").joinpath(f"zoneinfo/{name}").open("rb") as file:
        return ZoneInfo.from_file(file, name)


@cache
def _zone_names() -> set[str]:
    return available_timezones()
