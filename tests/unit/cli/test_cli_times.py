"""Moments on the command line."""

import pytest

from raftq.cli.times import local_clock, parse_moment_ms, rfc3339


def test_parse_moment_ms_accepts_milliseconds_or_rfc_3339():
    assert parse_moment_ms("1700000000123") == 1_700_000_000_123
    assert parse_moment_ms("2023-11-14T22:13:20.123Z") == 1_700_000_000_123
    assert parse_moment_ms("2023-11-14T23:13:20+01:00") == 1_700_000_000_000


@pytest.mark.parametrize("text", ["", "tomorrow", "12:00", "1960-01-01T00:00:00Z"])
def test_parse_moment_ms_rejects_invalid_text(text):
    with pytest.raises(ValueError):
        parse_moment_ms(text)


def test_rfc3339_formats_utc_with_milliseconds():
    assert rfc3339(1_700_000_000_123) == "2023-11-14T22:13:20.123Z"


def test_time_formatting_clamps_to_year_9999():
    for ms in (253_402_300_800_000, 2**53):
        assert rfc3339(ms) == "9999-12-31T23:59:59.999Z"
        assert local_clock(ms) == "9999-12-31 23:59:59"


def test_parse_moment_ms_has_no_rounding_error():
    assert parse_moment_ms("1970-01-01T00:00:01.001Z") == 1_001
