"""When a schedule runs: daylight saving time, intervals and jitter."""

import zoneinfo
from datetime import UTC, datetime, timedelta
from importlib.resources import files
from zoneinfo import ZoneInfo

import pytest

from raftq.wire.schedules import Schedule, _Cron, has_fixed_times, utc_offset_ms


def times(line: str, zone: str, after: str, count: int) -> list[str]:
    start = datetime.fromisoformat(after)
    return [
        time.isoformat(timespec="minutes") for time in Schedule(line, zone).next_times(start, count)
    ]


@pytest.mark.parametrize(
    ("line", "start"), [("99999999999d", None), ("0 3 * * *", "9999-12-31T23:59Z")]
)
def test_next_times_is_empty_beyond_end_of_calendar(line: str, start: str | None) -> None:
    schedule = Schedule(line, start=start and datetime.fromisoformat(start))
    assert schedule.next_times(datetime(2026, 1, 1, tzinfo=UTC)) == []


@pytest.mark.parametrize(
    ("line", "zone", "after", "expected"),
    [
        ("30 2 * * *", "Europe/Berlin", "2026-03-28T12:00+01:00", ["2026-03-29T03:00+02:00", "2026-03-30T02:30+02:00"]),
        ("15,45 2 * * *", "Europe/Berlin", "2026-03-28T12:00+01:00",
         ["2026-03-29T03:00+02:00", "2026-03-30T02:15+02:00"]),
        ("*/30 2 * * *", "Europe/Berlin", "2026-03-29T01:45+01:00", ["2026-03-30T02:00+02:00"]),
        ("30 2 * * *", "Europe/Berlin", "2026-10-25T01:45+02:00", ["2026-10-25T02:30+02:00", "2026-10-26T02:30+01:00"]),
        ("30 2 * * *", "Europe/Berlin", "2026-10-25T02:15+01:00", ["2026-10-26T02:30+01:00"]),
        ("0 * * * *", "Europe/Berlin", "2026-10-25T01:45+02:00",
         ["2026-10-25T02:00+02:00", "2026-10-25T02:00+01:00", "2026-10-25T03:00+01:00"]),
        ("0 0 * * *", "Africa/Cairo", "2026-04-23T12:00+02:00", ["2026-04-24T01:00+03:00", "2026-04-25T00:00+03:00"]),
        ("15 2 * * *", "Australia/Lord_Howe", "2026-10-03T12:00+10:30",
         ["2026-10-04T02:30+11:00", "2026-10-05T02:15+11:00"]),
        ("45 1 * * *", "Australia/Lord_Howe", "2026-04-04T12:00+11:00",
         ["2026-04-05T01:45+11:00", "2026-04-06T01:45+10:30"]),
        ("0 0 */7 * 1", "UTC", "2026-01-01T00:00+00:00", ["2026-06-01T00:00+00:00", "2026-06-08T00:00+00:00"]),
        ("@daily", "UTC", "2026-01-01T00:00+00:00", ["2026-01-02T00:00+00:00"]),
        ("0 12 * * 7", "UTC", "2026-01-01T00:00+00:00", ["2026-01-04T12:00+00:00"]),
        ("15m", "UTC", "2026-01-01T00:07+00:00", ["2026-01-01T00:15+00:00", "2026-01-01T00:30+00:00"]),
    ],
)  # fmt: skip
def test_next_times_matches_expected_times(
    line: str, zone: str, after: str, expected: list[str]
) -> None:
    assert times(line, zone, after, len(expected)) == expected


def test_schedule_accepts_timedelta_and_zoneinfo() -> None:
    after = datetime(2026, 1, 1, tzinfo=UTC)
    (time,) = Schedule(timedelta(minutes=15)).next_times(after, 1)
    assert time == after + timedelta(minutes=15)
    assert Schedule("0 3 * * *", ZoneInfo("Europe/Berlin")).timezone == "Europe/Berlin"


@pytest.mark.parametrize(
    ("line", "zone"),
    [("often", "UTC"), ("0 0 31 2 *", "UTC"), ("61 * * * *", "UTC"), ("0s", "UTC"), ("@daily", "Moon/Base")],
)  # fmt: skip
def test_schedule_rejects_invalid_expression_or_zone(line: str, zone: str) -> None:
    with pytest.raises(ValueError, match=r"not a valid schedule|not a duration|no time zone"):
        Schedule(line, zone)


def test_next_times_respects_start_and_end() -> None:
    day = datetime(2026, 1, 1, tzinfo=UTC)
    bounded = Schedule("@daily", start=day + timedelta(days=7), end=day + timedelta(days=9))
    assert [time.day for time in bounded.next_times(day)] == [8, 9, 10]
    assert bounded.next_times(day + timedelta(days=9)) == []


def test_jitter_varies_delay_and_skips_no_run() -> None:
    day = datetime(2026, 1, 1, tzinfo=UTC)
    found = Schedule("1h", jitter="10m").next_times(day, 100, "/shop/report")
    assert [time.hour for time in found] == [hour % 24 for hour in range(100)]
    assert all(time.minute < 10 for time in found)
    assert len({time.minute for time in found}) == 10
    assert found != Schedule("1h", jitter="10m").next_times(day, 100, "/shop/mail")


def test_next_times_counts_an_interval_from_its_start() -> None:
    monday = datetime(2030, 1, 21, 9, tzinfo=UTC)
    found = Schedule("14d", start=monday).next_times(monday + timedelta(days=1), 2)
    assert found == [monday + timedelta(days=14), monday + timedelta(days=28)]


def test_schedule_ignores_the_time_zones_of_the_system(tmp_path) -> None:
    (tmp_path / "Asia").mkdir()
    (tmp_path / "Asia/Thimphu").write_bytes(files("tzdata").joinpath("zoneinfo/UTC").read_bytes())
    zoneinfo.reset_tzpath([tmp_path])
    try:
        assert times("@daily", "Asia/Thimphu", "2026-01-01T00:00Z", 1) == ["2026-01-02T00:00+06:00"]
    finally:
        zoneinfo.reset_tzpath()


def test_next_times_ends_when_cronsim_finds_no_further_time(monkeypatch):
    schedule = Schedule("@daily")
    monkeypatch.setattr("raftq.wire.schedules._Cron", lambda *_: iter(()))
    assert schedule.next_times(datetime(2026, 1, 1, tzinfo=UTC)) == []


def test_cron_search_that_is_set_back_continues_at_the_next_hour():
    search = _Cron("* * * * *", datetime(2026, 1, 1, 12, 30, tzinfo=UTC))
    search.tick()
    search.dt = search.dt.replace(hour=11)
    search.tick()
    assert search.dt == datetime(2026, 1, 1, 13, tzinfo=UTC)


@pytest.mark.parametrize(("zone", "hours"), [("UTC", 0), ("Asia/Tokyo", 9)])
def test_utc_offset_ms_is_that_of_zone(zone: str, hours: int) -> None:
    assert utc_offset_ms(Schedule("0 9 * * *", timezone=zone), 0) == hours * 3_600_000


def test_has_fixed_times_only_with_fixed_minute_and_hour() -> None:
    lines = ("0 9 * * *", "0 * * * *", "*/5 9 * * *", "10s")
    assert [has_fixed_times(Schedule(it)) for it in lines] == [True, False, False, False]
