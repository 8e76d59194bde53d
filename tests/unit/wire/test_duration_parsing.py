"""Durations, as people write them everywhere."""

from datetime import timedelta

import pytest

from raftq.wire.durations import duration_ms, duration_s, format_duration


@pytest.mark.parametrize(
    ("text", "ms"),
    [
        ("250ms", 250),
        ("10s", 10_000),
        ("1h30m", 5_400_000),
        ("1.5s", 1_500),
        ("2d", 172_800_000),
        ("10", 10_000),
        ("0", 0),
    ],
)
def test_duration_ms_parses_units_or_plain_seconds(text, ms):
    assert duration_ms(text) == ms


@pytest.mark.parametrize("text", ["", "s", "1h30", "-1s", "1.s", "10 s", "10sec", "1w", "²s"])
def test_duration_ms_rejects_invalid_text(text):
    with pytest.raises(ValueError):
        duration_ms(text)


@pytest.mark.parametrize(
    ("ms", "text"),
    [
        (0, "<1s"), (999, "<1s"), (1_000, "1s"), (59_999, "59s"), (192_000, "3m12s"),
        (3_600_000, "1h00m"), (7_500_000, "2h05m"), (86_400_000, "1d0h"), (187_200_000, "2d4h"),
    ],
)  # fmt: skip
def test_format_duration_shows_two_largest_units(ms, text):
    assert format_duration(ms) == text


@pytest.mark.parametrize("given", ["90s", "1m30s", 90, 90.0, timedelta(minutes=1.5)])
def test_duration_ms_accepts_text_timedelta_or_seconds(given):
    assert (duration_ms(given), duration_s(given)) == (90_000, 90)


@pytest.mark.parametrize(
    "given", [-1, timedelta(-1), float("nan"), float("inf"), 1e308, True, None, [], "soon"]
)
def test_duration_ms_rejects_other_values(given):
    with pytest.raises(ValueError, match="is not a duration: write"):
        duration_ms(given)
