"""The click types of options that take a duration, a time or a size."""

from typing import TYPE_CHECKING, Any, Final

import click

from raftq.cli.times import parse_moment_ms
from raftq.wire.durations import duration_s
from raftq.wire.sizes import parse_size

if TYPE_CHECKING:  # ParamType is not generic in all versions of click that we support
    NumberType = click.ParamType[int]
    SecondsType = click.ParamType[float]
    AnyType = click.ParamType[Any]
else:
    NumberType = SecondsType = AnyType = click.ParamType

INHERIT: Final = "inherit"
_LAST_MS: Final = 253_402_214_400_000  # the last day that a datetime can express


class Duration(SecondsType):
    """An option such as ``250ms``, ``10s``, ``1h30m`` or ``2d``. Its value is in seconds."""

    name = "duration"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Parse the value, or fail with an example of the format."""
        try:
            return duration_s(value)
        except ValueError:
            self.fail(f"{value!r} is not a duration such as 250ms, 10s or 1h30m", param, ctx)


class Moment(NumberType):
    """An option with a time: RFC 3339, or milliseconds since the epoch.

    Its value is in milliseconds since the epoch.
    """

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Parse the value, or fail with an example of the format."""
        try:
            return parse_moment_ms(value)
        except (ValueError, OverflowError):
            self.fail(
                f"{value!r} is not a time such as 2026-11-22T18:00:00Z, nor milliseconds",
                param,
                ctx,
            )


class PastMoment(AnyType):
    """An option with an age, such as ``2d``, or with a time. Its value is that text, or a datetime."""

    name = "time"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Parse the value, or fail with an example of the format."""
        from datetime import UTC, datetime

        if value[-1:] in "smhd":
            DURATION.convert(value, param, ctx)
            return value
        ms = min(MOMENT.convert(value, param, ctx), _LAST_MS)
        return datetime.fromtimestamp(ms / 1_000, UTC)


class Retention(AnyType):
    """An option with a duration, ``off``, or ``inherit``. Its value is in seconds, or ``INHERIT``."""

    name = "duration|off|inherit"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Parse the value, or fail with an example of the format."""
        if value == INHERIT:
            return value
        return 0.0 if value == "off" else DURATION.convert(value, param, ctx)


class Size(NumberType):
    """An option such as ``4096``, ``500MiB`` or ``2GiB``. Its value is in bytes."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Parse the value, or fail with an example of the format."""
        try:
            return parse_size(str(value))
        except ValueError:
            self.fail(f"{value!r} is not a size such as 500MiB or 2GiB", param, ctx)


DURATION: Final = Duration()
MOMENT: Final = Moment()
PAST_MOMENT: Final = PastMoment()
RETENTION: Final = Retention()
SIZE: Final = Size()
