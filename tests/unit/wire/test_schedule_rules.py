"""What a schedule refuses, and the names that belong to it."""

from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

from raftq.system.time_zones import zone_named
from raftq.wire.names import is_trusted_namespace, schedules_queue
from raftq.wire.schedules import Schedule, check_unambiguous, jitter_seed


def test_schedule_refuses_short_interval() -> None:
    with pytest.raises(ValueError, match="the minimum is 1s"):
        Schedule("999ms")


def test_schedule_refuses_interval_with_time_zone() -> None:
    with pytest.raises(ValueError, match="an interval has no time zone"):
        Schedule("1d", "Asia/Tokyo")


def test_schedule_refuses_end_before_start() -> None:
    start, end = (datetime(year, 1, 1, tzinfo=UTC) for year in (2031, 2030))
    with pytest.raises(ValueError, match="its end is before its start"):
        Schedule("1d", start=start, end=end)


def test_jitter_seed_differs_by_function_and_key() -> None:
    assert len({jitter_seed(name, key) for name in ("/a/f", "/a/g") for key in ("", "k")}) == 4


def test_schedules_queue_is_beside_its_function() -> None:
    assert schedules_queue("/shop/admin/report") == "/shop/admin/raftq-schedules"


def test_is_trusted_namespace_includes_that_of_root_app() -> None:
    assert is_trusted_namespace("/raftq-functions")
    assert not is_trusted_namespace("/shop/orders")


def test_zone_named_accepts_only_names_of_zones() -> None:
    assert [zone_named(it) for it in ("Asia/Tokyo", "Asia")] == [ZoneInfo("Asia/Tokyo"), None]


def test_check_unambiguous_refuses_only_six_fields_that_could_begin_with_the_minute() -> None:
    for text in ("0 3 * * *", "0 30 9 * * *", "0 3 * * * MON"):
        check_unambiguous(text)
    with pytest.raises(ValueError, match=r"write '0 3 \* \* 2'.* write '0 3 \* \* FEB \*'"):
        check_unambiguous("0 3 * * 2 *")
